/* The overview of a standby: its seeds, and the recent past of the server that answers. */

import { byId, h } from "./lib/dom.js"
import { bytes, count, few } from "./lib/format.js"
import { Table, numberColumn } from "./lib/table.js"

/** @typedef {import("./lib/overview.js").Seed} Seed */

/** @param {number} ms */
const seconds = ms => `${few(ms / 1000)} s`

/** @param {Seed} seed */
const faults = ({ failure, start_failure, missing, obstacles }) =>
  [failure, start_failure, missing && `waiting for ${missing}`, ...obstacles].filter(Boolean)

/**
 * A figure that only a seed which has answered has.
 * @param {(seed: Seed) => number} get
 * @returns {(seed: Seed) => number | null}
 */
const reported = get => seed => seed.started_ms ? get(seed) : null

/** @type {import("./lib/table.js").Column<Seed>[]} */
const COLUMNS = [
  { title: "Server", value: ({ peer }) => peer },
  { title: "State", classes: ".text", value: ({ state }) => state,
    cell: seed => [seed.state, faults(seed).map(text => h("div.risk", null, `▲ ${text}`))] },
  numberColumn("Lag", seed => seed.lag_ms, seconds),
  numberColumn("Keys", reported(seed => seed.keys), count, ".wide"),
  numberColumn("Data", reported(seed => seed.memory_bytes), bytes),
  numberColumn("Data limit", reported(seed => seed.memory_limit_bytes), bytes, ".wide"),
  numberColumn("Free disk", reported(seed => seed.disk_free_bytes), bytes),
  numberColumn("Disk for a promotion", reported(seed => seed.disk_needed_bytes), bytes, ".wide"),
]

/** @type {Table<Seed>} */
const table = new Table("Servers of this standby")

/**
 * @param {import("./lib/overview.js").Standby} standby
 * @param {import("./lib/chart.js").ChartGrid} grid
 */
export function showStandby({ servers, history }, grid) {
  if (!table.element.isConnected) byId("standby").append(table.element)
  table.show(COLUMNS, servers)
  grid.show([
    { title: "Lag of this server", series: [{ values: history.map(sample => sample.lag_ms) }], format: seconds },
    { title: "Data size", series: [{ values: history.map(sample => sample.memory_bytes) }], format: bytes },
    { title: "Free disk space", series: [{ values: history.map(sample => sample.disk_free_bytes) }], format: bytes },
  ], history.map(sample => sample.at_ms))
}
