/* The overview's table of shards: one column per server, or on a phone one column for all replicas. */

import { byId, h } from "./lib/dom.js"
import { bytes, count, few } from "./lib/format.js"
import { Table, numberColumn } from "./lib/table.js"

/** @typedef {import("./lib/overview.js").Shard} Shard */
/** @typedef {import("./lib/table.js").Column<Shard>} Column */

const MAX_LAG_ENTRIES = 1024

/** @param {import("./lib/overview.js").Replica} replica */
function state({ failed, role, lag_entries, age_ms }) {
  if (failed) return { style: ".risk", sign: "▲ ", text: "stopped" }
  if (role === "leader") return { style: ".leads", sign: "", text: role }
  if (role === "unreachable") return { style: ".bad", sign: "✕ ", text: role }
  if (role !== "follower") return { style: ".risk", sign: "▲ ", text: role }
  if (lag_entries && lag_entries > MAX_LAG_ENTRIES) return { style: ".risk", sign: "▲ ", text: `${count(lag_entries)} entries behind` }
  return { style: "", sign: "", text: age_ms && age_ms > 1000 ? `${few(age_ms / 1000)} s behind` : "in sync" }
}

/** @param {Shard} shard */
const fault = shard => shard.leaderless_since_ms !== null ? "no leader" : shard.data?.is_full ? "full" : ""

/** @param {Shard} shard */
const severity = shard => fault(shard) ? 2 : Number(shard.replicas.some(replica => state(replica).sign))

/**
 * @param {Shard} shard
 * @param {string} query
 */
function matches(shard, query) {
  const [, kind, digits] = query.match(/^(shard|slot|server|leader|)\s*(\d+)$/) ?? []
  const number = Number(digits)
  if (!digits) return [fault(shard), ...shard.replicas.map(replica => state(replica).text)].some(text => text.includes(query))
  if (kind === "server") return shard.replicas.some(replica => replica.server === number)
  if (kind === "leader") return shard.leader === number
  if (kind !== "slot") return shard.id === number
  return shard.slots.split(" ").map(range => range.split("-").map(parseFloat)).some(([first, last = first]) => first <= number && number <= last)
}

/** @type {Column[]} */
const COLUMNS = [
  { title: "Shard", value: shard => shard.id, cell: shard => [h("b", null, shard.id), fault(shard) && h("span.bad", null, ` ✕ ${fault(shard)}`)] },
  { title: "Slots", classes: ".wide.soft", value: shard => shard.slots ? parseInt(shard.slots) : null,
    cell: ({ slots }) => h("div.slots", { title: slots }, slots.replace(/-/g, "–").replace(/ /g, ", ") || "none") },
  numberColumn("Keys", shard => shard.data?.keys, count),
  numberColumn("Data", shard => shard.data?.bytes, bytes),
  numberColumn("Memory share", shard => shard.data?.share, bytes, ".wide"),
  numberColumn("Ops/s", shard => shard.commands_per_second, count),
  { title: "Servers", classes: ".narrow", value: shard => shard.leader, cell: shard => [...shard.replicas].sort((a, b) => a.server - b.server).map(replica => {
    const { style, sign, text } = state(replica)
    return h("span.chip" + style, { title: text }, sign.trim(), replica.server)
  }) },
]

/**
 * @param {import("./lib/overview.js").Server} server
 * @returns {Column}
 */
function serverColumn({ id, up, zone }) {
  /** @param {Shard} shard */
  const states = shard => shard.replicas.filter(replica => replica.server === id).map(state)
  return {
    title: `Server ${id}`,
    classes: ".wide.replica",
    note: [up ? h("span.well", null, " ✓\u00a0up") : h("span.bad", null, " ✕\u00a0down"), zone && h("div.text", null, `zone ${zone}`)],
    value: shard => states(shard)[0]?.text ?? null,
    cell: shard => states(shard).map(({ style, sign, text }) => h("span" + style, null, sign, text))[0] ?? h("span.soft", null, "–"),
  }
}

const table = new Table("Shards", { hint: "Filter: 7, slot 866, server 2", matches })

/** @param {import("./lib/overview.js").Overview} overview */
export function showShards({ servers, shards }) {
  if (shards.length === 0) return table.element.remove()
  if (!table.element.isConnected) byId("shards").append(table.element)
  table.show([...COLUMNS, ...servers.map(serverColumn)], [...shards].sort((one, other) => severity(other) - severity(one)))
}
