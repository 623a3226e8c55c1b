/* Shares the latest response of /console/overview with the views. */

/**
 * @typedef {object} Server
 * @property {number} id
 * @property {boolean} up
 * @property {string} address
 * @property {string | null} console
 * @property {string | null} zone
 * @property {string | null} version
 * @property {string | null} commit
 * @property {number | null} started_ms
 * @property {number | null} cpu_cores
 * @property {number | null} connections
 * @property {number | null} memory_bytes
 * @property {Record<string, number> | null} memory
 */
/** @typedef {{ server: number, role: string, lag_entries: number | null, age_ms: number | null, failed: string | null }} Replica */
/**
 * @typedef {object} Shard
 * @property {number} id
 * @property {string} slots
 * @property {number | null} leader
 * @property {number | null} leaderless_since_ms
 * @property {number} commands_per_second
 * @property {{ keys: number, bytes: number, share: number | null, is_full: boolean } | null} data
 * @property {Replica[]} replicas
 */
/** @typedef {{ db: number, shard: number, keys: number | null, bytes: number | null }} Database */
/**
 * @typedef {object} DatabaseSize
 * @property {number} db
 * @property {number[]} shards
 * @property {number} keys
 * @property {number} bytes
 * @property {string | null} policy
 * @property {number | null} quota
 * @property {number} hits
 * @property {number} misses
 * @property {number} evicted_keys
 */
/** @typedef {{ copied_bytes: number, total_bytes: number | null, bytes_per_second: number | null, remaining_ms: number | null }} Progress */
/**
 * @typedef {object} Migration
 * @property {number} id
 * @property {number} source
 * @property {number} target
 * @property {number} slot_count
 * @property {number[]} databases
 * @property {string} state
 * @property {number | null} copied_bytes
 * @property {number | null} total_bytes
 * @property {string | null} error
 * @property {number | null} ended_ms
 * @property {number | null} duration_ms
 */
/**
 * @typedef {object} Seed
 * @property {string} peer
 * @property {string} state
 * @property {number} started_ms Zero if it has not answered.
 * @property {number | null} lag_ms
 * @property {number} keys
 * @property {number} memory_bytes
 * @property {number} memory_limit_bytes
 * @property {number} disk_free_bytes
 * @property {number} disk_needed_bytes
 * @property {string | null} failure
 * @property {string | null} start_failure
 * @property {string | null} missing
 * @property {string[]} obstacles
 */
/** @typedef {{ servers: Seed[], history: { at_ms: number, lag_ms: number, memory_bytes: number, disk_free_bytes: number }[] }} Standby */
/**
 * @typedef {object} Overview
 * @property {number} now_ms
 * @property {{ id: string } | null} cluster
 * @property {Server[]} servers
 * @property {Shard[]} shards
 * @property {Database[]} databases
 * @property {DatabaseSize[]} database_sizes
 * @property {(Progress & { running: number, queued: number, finished: number }) | null} migration
 * @property {Migration[]} migrations
 * @property {(Progress & { server: number, shards: number, finished_shards: number })[]} running_backups
 * @property {number | null} backup_ms
 * @property {number | null} recoverable_ms
 * @property {Standby | null} standby
 */

/** @type {Overview | null} */
let latest = null
/** @type {Set<(overview: Overview) => void>} */
const listeners = new Set()

/** @param {Overview} overview */
export function publishOverview(overview) {
  latest = overview
  for (const listener of listeners) listener(overview)
}

/**
 * Calls `listener` with the current overview and every later one, until the returned function is called.
 * @param {(overview: Overview) => void} listener
 */
export function onOverview(listener) {
  listeners.add(listener)
  if (latest) listener(latest)
  return () => { listeners.delete(listener) }
}
