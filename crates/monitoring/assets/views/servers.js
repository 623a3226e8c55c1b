/* Compares the servers: current values, and charts of the last ten minutes. */

import { ChartGrid } from "../lib/chart.js"
import { h } from "../lib/dom.js"
import { feed } from "../lib/feed.js"
import { bytes, count, few, millis, percent, span } from "../lib/format.js"
import { onOverview } from "../lib/overview.js"
import { Table, numberColumn } from "../lib/table.js"

/** @typedef {import("../lib/overview.js").Server} Server */
/** @typedef {import("../lib/table.js").Column<Server>} Column */
/** @typedef {[number, ...(number | null)[]]} Row */

const RANGE_MS = 600000
const STEP_MS = 2000
/** A server's samples may arrive late, so the newest ones are requested again. */
const OVERLAP_MS = 10000

const CHARTS = [
  { title: "CPU usage (100 % is one core)", column: "cpu_cores", format: percent, floor: 0.05 },
  { title: "Commands per second", column: "commands_per_second", format: few },
  { title: "Command latency, p99", column: "p99_ms", format: millis, log: true },
  { title: "Memory usage", column: "memory_bytes", format: bytes },
  { title: "Connections", column: "connections", format: count },
  { title: "Errors per second", column: "errors_per_second", format: few },
  { title: "Keys in led shards", column: "keys", format: count },
  { title: "Disk sync latency, p99", column: "sync_p99_ms", format: millis, log: true },
  { title: "Free disk space", column: "disk_free_bytes", format: bytes },
]

const MEMORY_USES = ["copies", "clients", "tracking", "scripts", "migration", "log", "sessions", "archive", "other", "overhead"]

/** @param {Server} server */
const describe = ({ id, up, console, address, zone }) => [
  h("b", null, console ? h("a", { href: `${location.protocol}//${console}/#servers` }, `Server ${id}`) : `Server ${id}`),
  up ? h("span.well", null, " ✓\u00a0up") : h("span.bad", null, " ✕\u00a0down"),
  h("div.soft", null, address, zone && ` · zone ${zone}`),
]

/** @param {Server} server */
const memoryUses = ({ memory }) => memory ? [
  bytes(memory.data), memory.data_limit > 0 && ` of ${bytes(memory.data_limit)}`,
  h("div.soft", null, MEMORY_USES.filter(use => memory[use] >= 1e6).map(use => `${use} ${bytes(memory[use])}`).join(" · ")),
] : "–"

/**
 * @param {import("../lib/overview.js").Overview} overview
 * @returns {Column[]}
 */
const columnsOf = ({ shards, now_ms }) => [
  { title: "Server", classes: ".text", value: server => server.id, cell: describe },
  { title: "Version", classes: ".wide", value: server => server.version, cell: server => [server.version ?? "–", h("div.soft", null, server.commit)] },
  { title: "Data", classes: ".wide", value: server => server.memory?.data ?? null, cell: memoryUses },
  numberColumn("Memory", server => server.memory_bytes, bytes),
  numberColumn("CPU", server => server.cpu_cores, percent),
  numberColumn("Clients", server => server.connections, count, ".wide"),
  numberColumn("Leaders", ({ id }) => shards.filter(shard => shard.leader === id).length, count),
  numberColumn("Replicas", ({ id }) => shards.filter(shard => shard.replicas.some(replica => replica.server === id)).length, count, ".wide"),
  numberColumn("Uptime", ({ started_ms }) => started_ms && now_ms - started_ms, span, ".wide"),
]

/**
 * The columns for zones, each of which is the list of its servers.
 * @param {import("../lib/overview.js").Overview} overview
 * @returns {import("../lib/table.js").Column<Server[]>[]}
 */
function zoneColumns({ shards }) {
  /** @type {(zone: Server[], id: number | null) => boolean} */
  const has = (zone, id) => zone.some(server => server.id === id)
  /** @type {(zone: Server[], field: string) => number} */
  const memory = (zone, field) => zone.reduce((sum, server) => sum + (server.memory?.[field] ?? 0), 0)
  return [
    { title: "Zone", classes: ".text", value: ([{ zone }]) => zone, cell: ([{ zone }]) => zone ?? h("i.soft", null, "(none)") },
    { title: "Servers", classes: ".text", value: zone => zone.length,
      cell: zone => zone.map(({ id, up }) => h(up ? "span.chip" : "span.chip.bad", { title: up ? "up" : "down" }, !up && "✕", id)) },
    numberColumn("Leaders", zone => shards.filter(shard => has(zone, shard.leader)).length, count),
    numberColumn("Replicas", zone => shards.flatMap(shard => shard.replicas).filter(replica => has(zone, replica.server)).length, count, ".wide"),
    numberColumn("Data", zone => memory(zone, "data"), bytes),
    numberColumn("Data limit", zone => memory(zone, "data_limit") || null, bytes, ".wide"),
  ]
}

/** @param {HTMLElement} root */
export function mount(root) {
  /** @type {Table<Server>} */
  const table = new Table("Servers")
  const notice = h("div", null)
  const grid = new ChartGrid(h("section.charts", { tabindex: 0, "aria-label": "Metrics by server. Use the arrow keys to select a point in time." }))
  /** @type {Table<Server[]>} */
  const zones = new Table("Zones")
  const zoneSection = h("section", { id: "zones", hidden: true }, zones.element)
  root.append(h("section", null, table.element, notice), zoneSection, grid.element)
  /** @type {Map<number, Map<number, Row>>} Rows by time and server. */
  const steps = new Map()
  const newest = () => Math.max(OVERLAP_MS, ...steps.keys())

  /** @param {{ columns: string[], servers: { id: number, rows: Row[] }[] }} response */
  function showCharts({ columns, servers }) {
    for (const { id, rows } of servers) {
      for (const row of rows) steps.set(row[0], (steps.get(row[0]) ?? new Map()).set(id, row))
    }
    const last = newest()
    for (const ms of steps.keys()) if (ms <= last - RANGE_MS) steps.delete(ms)
    const first = Math.min(last, ...steps.keys())
    const times = Array.from({ length: (last - first) / STEP_MS + 1 }, (_, index) => first + index * STEP_MS)
    const ids = servers.map(server => server.id).sort((one, other) => one - other)
    /** @param {number} column */
    const series = column => ids.map(id => ({ name: `server ${id}`, values: times.map(ms => steps.get(ms)?.get(id)?.[column] ?? null) }))
    grid.show(CHARTS.map(chart => ({ ...chart, compared: true, series: series(columns.indexOf(chart.column)) })), times)
  }

  const stops = [
    onOverview(overview => {
      const { servers } = overview
      table.show(columnsOf(overview), servers)
      const names = [...new Set(servers.map(server => server.zone))].sort()
      zoneSection.hidden = names.every(name => name === null)
      zones.show(zoneColumns(overview), names.map(name => servers.filter(server => server.zone === name)))
    }),
    feed(() => `/console/servers?after=${newest() - OVERLAP_MS}`, notice, showCharts),
  ]
  return () => stops.forEach(stop => stop())
}
