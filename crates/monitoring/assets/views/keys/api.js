/* The key browser's requests, and its state in the hash. Key names stay in the server's escaped form. */

import { getJson } from "../../lib/api.js"

/** @typedef {{ db: string, match: string, type: string }} Search */
/** @typedef {Search & { key?: string }} KeySelection */
/** @typedef {{ key: string, truncated: boolean, type: string | null, ttl_ms: number | null, bytes: number | null }} KeySummary */
/** @typedef {{ user: string, databases: number, keys: KeySummary[], next: string | null, progress: number, unavailable_shards: number[] }} KeyPage */
/** @typedef {{ text: string, binary: boolean, omitted_bytes: number }} Cell */
/** @typedef {KeySummary & { type: string, length: number | null, labels: string[][], rows: Cell[][], next: string | null }} ValuePage */
/** @typedef {{ bucket_ms: number, buckets: string[][] }} SeriesPlot */

/** @param {Search & { cursor: string }} query */
export const fetchKeys = query => /** @type {Promise<KeyPage>} */ (getJson(`/console/keys?${new URLSearchParams(query)}`))

/** @param {{ db: string, key: string, cursor: string }} query */
export const fetchValue = query => /** @type {Promise<ValuePage>} */ (getJson(`/console/value?${new URLSearchParams(query)}`))

/** @param {{ db: string, key: string, cursor: string, span: string, aggregation: string }} query */
export const fetchSeries = query => /** @type {Promise<SeriesPlot>} */ (getJson(`/console/series?${new URLSearchParams(query)}`))

/** @returns {KeySelection} */
export function currentSelection() {
  const query = new URLSearchParams(location.hash.slice("#keys".length))
  return { db: query.get("db") || "0", match: query.get("match") ?? "", type: query.get("type") ?? "", key: query.get("key") ?? undefined }
}

/** @param {KeySelection} selection */
export function hashOf({ key, ...search }) {
  const query = new URLSearchParams(Object.entries(search).filter(([, value]) => value !== ""))
  if (key !== undefined) query.set("key", key)
  return `#keys?${query}`
}
