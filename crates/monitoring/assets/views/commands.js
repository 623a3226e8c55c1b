/* Calls, latency and errors by command, for the cluster or one server. */

import { h, update } from "../lib/dom.js"
import { feed } from "../lib/feed.js"
import { count, few, millis } from "../lib/format.js"
import { onOverview } from "../lib/overview.js"
import { Table, numberColumn } from "../lib/table.js"

/** @typedef {{ name: string, calls: number, rejected: number, failed: number, total_ms: number, p50_ms: number | null, p99_ms: number | null }} Command */
/** @typedef {{ requests: number, lock_waits: number, lock_wait_ms: number }} CrossSlotCost */
/** @typedef {{ epochs: number, aborted_epochs: number, busy_ms: number, commands: Record<string, CrossSlotCost> }} CrossSlot */
/** @typedef {{ now_ms: number, commands: Command[], errors: Record<string, number>, feature_probes: number, cross_slot: CrossSlot, missing: number[] }} Statistics */
/** @typedef {[string, number]} Count */

const REDIRECTION = "a redirection; normal for cluster clients"
const PROBE = "a client checks for an optional feature; harmless"
const MEANINGS = new Map([
  ["ASK", REDIRECTION],
  ["BUSY", "a script is running too long"],
  ["CLIENT MAINT_NOTIFICATIONS", PROBE],
  ["CLUSTERDOWN", "the shard has no leader"],
  ["CROSSSLOT", "the keys are in different slots; add a database number, such as /1, to the URL (an upgraded cluster needs `kvorum cluster upgrade --finish` first), or run `CONFIG SET cross-slot yes`"],
  ["ERR", "mostly invalid arguments or unknown commands"],
  ["ERR (feature probe)", PROBE],
  ["MISCONF", "the disk is full"],
  ["MOVED", REDIRECTION],
  ["NOAUTH", "the client has not logged in"],
  ["NOPERM", "denied by the user's ACL"],
  ["NOSCRIPT", "the script is not loaded"],
  ["OOM", "out of memory"],
  ["READONLY", "a write was sent to a follower"],
  ["UNKNOWN", "the write may or may not have been applied"],
  ["WRONGPASS", "a failed login"],
  ["WRONGTYPE", "the key holds another type"],
])

/**
 * @param {Table<Count>} table
 * @param {string} title
 * @param {Record<string, number>} counts
 */
function showCounts(table, title, counts) {
  table.show([
    { title, classes: ".text", value: ([name]) => name, cell: ([name]) => [h("b", null, name), " ", h("span.soft", null, MEANINGS.get(name))] },
    numberColumn("Count", ([, number]) => number, count),
  ], Object.entries(counts).filter(([, number]) => number > 0).sort((one, other) => other[1] - one[1]))
}

/**
 * @param {Statistics} now
 * @param {Statistics | null} before
 * @returns {import("../lib/table.js").Column<Command>[]}
 */
function columnsOf(now, before) {
  const earlier = new Map(before?.commands.map(({ name, calls }) => [name, calls]))
  /** @param {Command} command The rate is unknown after a reset, or when other servers have responded. */
  const rate = ({ name, calls }) => {
    const added = calls - (earlier.get(name) ?? 0)
    if (!before || added < 0 || now.now_ms <= before.now_ms || before.missing.join() !== now.missing.join()) return null
    return added * 1000 / (now.now_ms - before.now_ms)
  }
  return [
    { title: "Command", classes: ".text", value: ({ name }) => name, cell: ({ name }) => h("b", null, name) },
    numberColumn("Calls", command => command.calls, count),
    numberColumn("Calls/s", rate, few),
    numberColumn("Total time", command => command.total_ms, millis, ".wide"),
    numberColumn("p50", command => command.p50_ms, millis, ".wide"),
    numberColumn("p99", command => command.p99_ms, millis),
    numberColumn("Rejected", command => command.rejected, count, ".wide"),
    numberColumn("Failed", command => command.failed, count),
  ]
}

/**
 * Stays hidden until a request has spanned shards.
 * @returns {[HTMLElement, (totals: CrossSlot) => void]}
 */
function crossSlotSection() {
  /** @type {Table<[string, CrossSlotCost]>} */
  const table = new Table("Cross-slot requests")
  const note = h("p.soft.note", null)
  const section = h("section", null, table.element, note)
  section.hidden = true
  return [section, ({ epochs, aborted_epochs, busy_ms, commands }) => {
    const rows = Object.entries(commands).sort((one, other) => other[1].requests - one[1].requests)
    section.hidden = rows.length === 0
    table.show([
      { title: "Command", classes: ".text", value: ([name]) => name, cell: ([name]) => h("b", null, name) },
      numberColumn("Coordinated", ([, cost]) => cost.requests, count),
      numberColumn("Lock waits", ([, cost]) => cost.lock_waits, count),
      numberColumn("Lock wait time", ([, cost]) => cost.lock_wait_ms, millis),
    ], rows)
    update(note, `Epochs: ${count(epochs)}, of which ${count(aborted_epochs)} aborted. The coordinator was busy for ${millis(busy_ms)}. A pinned database or a hash tag avoids these costs.`)
  }]
}

/** @param {HTMLElement} root */
export function mount(root) {
  /** @type {Table<Command>} */
  const commands = new Table("Commands", { hint: "Command name", matches: ({ name }, query) => name.toLowerCase().includes(query) })
  /** @type {Table<Count>} */
  const errors = new Table("Error replies")
  /** @type {Table<Count>} */
  const unknown = new Table("Unknown commands on all servers")
  const server = h("select", { "aria-label": "Server" })
  const notice = h("div", null)
  const login = h("div", null)
  const [crossSlot, showCrossSlot] = crossSlotSection()
  commands.toolbar.append(server)
  root.append(
    h("section", null, notice, commands.element, h("p.soft.note", null, "Since each server's start, or CONFIG RESETSTAT. Unlike the total time, p50 and p99 include the wait before a command runs.")),
    crossSlot,
    h("section.half", null, errors.element), h("section.half", null, unknown.element, login))
  /** @type {Statistics | null} */
  let before = null
  let counted = ""
  server.addEventListener("change", () => {
    update(commands.body)
    update(errors.body)
  })

  /** @param {Statistics} now */
  function showStatistics(now) {
    commands.show(columnsOf(now, counted === server.value ? before : null), now.commands.sort((one, other) => other.calls - one.calls))
    showCounts(errors, "Code", { ...now.errors, ERR: (now.errors.ERR ?? 0) - now.feature_probes, "ERR (feature probe)": now.feature_probes })
    showCrossSlot(now.cross_slot)
    before = now
    counted = server.value
  }

  /** @param {{ unknown_commands: Record<string, number> }} details */
  const showUnknown = details => showCounts(unknown, "Name", details.unknown_commands)

  const stops = [
    onOverview(({ servers }) => update(server, h("option", { value: "" }, "All servers"), servers.map(({ id }) => h("option", { value: id }, `Server ${id}`)))),
    feed(() => "/console/commands" + (server.value && `?server=${server.value}`), notice, showStatistics),
    feed(() => "/console/details", login, showUnknown, "Log in with a database user to see these names.", 10000),
  ]
  return () => stops.forEach(stop => stop())
}
