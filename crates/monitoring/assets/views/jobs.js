/* Slot migrations and backups: their progress, recent outcomes, and the backups in `backup-to`. */

import { command, h, update } from "../lib/dom.js"
import { feed } from "../lib/feed.js"
import { bytes, count, dateTime, millis, span } from "../lib/format.js"
import { onOverview } from "../lib/overview.js"
import { backupAge, backupProgress, bar, migrationProgress } from "../lib/progress.js"
import { Table, numberColumn } from "../lib/table.js"

/** @typedef {import("../lib/overview.js").Migration} Migration */
/** @typedef {{ location: string, cluster_id: string, at_ms: number, keys: number, bytes: number, error: string | null }} Backup */
/** @typedef {Backup & { servers: number[] }} ListedBackup */
/** @typedef {{ server: number, location: string, listing: { at_ms: number, backups: Backup[], error: string | null } | null }} Store */

/** @type {import("../lib/table.js").Column<Migration>[]} */
const MIGRATION_COLUMNS = [
  { title: "ID", classes: ".wide", value: ({ id }) => id },
  { title: "Shards", value: ({ source }) => source, cell: ({ source, target }) => `${source}\u00a0→\u00a0${target}` },
  { title: "State", classes: ".text", value: ({ state }) => state, cell: ({ state, error }) => error ? h("span.bad", null, `✕ ${state}: ${error}`) : state },
  { title: "Progress", classes: ".wide", value: ({ copied_bytes, total_bytes }) => total_bytes && (copied_bytes ?? 0) / total_bytes,
    cell: ({ id, state, copied_bytes, total_bytes }) => state === "running" && bar(`Migration ${id}`, copied_bytes ?? 0, total_bytes) },
  numberColumn("Slots", migration => migration.slot_count, count),
  { title: "Databases", classes: ".wide", value: ({ databases }) => databases[0] ?? null, cell: ({ databases }) => databases.join(", ") || "–" },
  numberColumn("Copied", migration => migration.copied_bytes, bytes, ".wide"),
  numberColumn("Total", migration => migration.total_bytes, bytes),
  numberColumn("Duration", migration => migration.duration_ms, ms => ms < 60000 ? millis(Math.max(1, ms)) : span(ms)),
  numberColumn("Finished (UTC)", migration => migration.ended_ms, dateTime, ".wide"),
]

/**
 * @param {string | undefined} clusterId
 * @returns {import("../lib/table.js").Column<ListedBackup>[]}
 */
const backupColumns = clusterId => [
  { title: "Time (UTC) and location", classes: ".text", value: backup => backup.at_ms, cell: ({ error, at_ms, cluster_id, location }) => [
    error ? h("span.bad", null, `✕ unreadable: ${error}`) : h("b", null, dateTime(at_ms)),
    !error && clusterId && cluster_id !== clusterId && h("span.advice", null, " ● another cluster"), " ", command(location),
  ] },
  { title: "Seen by servers", classes: ".wide", value: backup => backup.servers.join(", ") },
  numberColumn("Keys", backup => backup.error ? null : backup.keys, count),
  numberColumn("Size", backup => backup.error ? null : backup.bytes, bytes),
]

/**
 * The newest first. A backup in a shared directory appears once.
 * @param {Store[]} stores
 */
function merge(stores) {
  /** @type {Map<string, ListedBackup>} */
  const merged = new Map()
  for (const { server, listing } of stores) {
    for (const backup of listing?.backups ?? []) {
      const key = `${backup.location} ${backup.error}`
      merged.set(key, { ...backup, servers: [...merged.get(key)?.servers ?? [], server] })
    }
  }
  return [...merged.values()].sort((one, other) => other.at_ms - one.at_ms)
}

/** @param {Store[]} stores */
function describeStores(stores) {
  if (stores.length === 0) return h("p.soft", null, "Set ", command("backup-to"), " to schedule backups and list them here.")
  const times = stores.flatMap(store => store.listing?.at_ms ?? [])
  return [
    stores.map(({ server, location, listing }) => listing
      ? listing.error && h("p.bad", null, `✕ Server ${server} cannot list ${location}: ${listing.error}`)
      : h("p.soft", null, `Server ${server} is listing ${location}…`)),
    times.length > 0 && h("p.soft", null, `Up to 100 backups per server, as of ${dateTime(Math.min(...times))} UTC. Listing does not verify their data.`),
  ]
}

/** @param {import("../lib/overview.js").Overview} overview */
const describeArchive = ({ now_ms, recoverable_ms }) => h("p.soft", null, recoverable_ms
  ? `The log archive can restore up to ${dateTime(recoverable_ms)} UTC, ${span(now_ms - recoverable_ms)} ago.`
  : ["No log is archived. ", command("backup-log"), " enables point-in-time recovery and standbys."])

/** @param {HTMLElement} root */
export function mount(root) {
  /** @type {Table<Migration>} */
  const migrations = new Table("Slot migrations", {
    hint: "Shard number or state",
    matches: ({ source, target, state }, query) => [source, target].includes(Number(query)) || state.includes(query),
  })
  /** @type {Table<ListedBackup>} */
  const backups = new Table("Backups")
  const migrating = h("div.note", null)
  const backingUp = h("div.note", null)
  const storeStates = h("div.note", null)
  const notice = h("div", null)
  migrations.toolbar.after(migrating)
  backups.toolbar.after(backingUp)
  root.append(h("section", null, migrations.element), h("section", null, backups.element, storeStates, notice))
  /** @type {string | undefined} */
  let clusterId

  /** @param {{ stores: Store[] }} response */
  function showBackups({ stores }) {
    if (stores.some(store => store.listing)) backups.show(backupColumns(clusterId), merge(stores))
    update(storeStates, describeStores(stores))
  }

  const stops = [
    onOverview(overview => {
      clusterId = overview.cluster?.id
      update(migrating, migrationProgress(overview) ?? h("p.soft", null, "No slot migration is in progress."))
      migrations.show(MIGRATION_COLUMNS, overview.migrations)
      update(backingUp, backupProgress(overview), backupAge(overview), describeArchive(overview))
    }),
    feed(() => "/console/backups", notice, showBackups, "Log in with a database user to list the backups."),
  ]
  return () => stops.forEach(stop => stop())
}
