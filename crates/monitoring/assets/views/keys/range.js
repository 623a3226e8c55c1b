/* The plot of a time series: the samples of the current page, or an aggregate of a longer range that ends with them. */

import { h } from "../../lib/dom.js"
import { millis, span } from "../../lib/format.js"
import { fetchSeries } from "./api.js"
import { plot } from "./plot.js"

const HOUR_MS = 3600000
const PAGE = "page"
const RANGES = {
  "This page": PAGE, "1 hour": HOUR_MS, "1 day": 24 * HOUR_MS, "7 days": 168 * HOUR_MS, "30 days": 720 * HOUR_MS, "1 year": 8760 * HOUR_MS, "All samples": "",
}
const AGGREGATIONS = ["avg", "min", "max", "sum", "count"]

/**
 * Returns a function that draws the plot for a page. The chosen range stays when the page changes.
 * @param {{ db: string, key: string }} series
 * @returns {(cursor: string, rows: import("./api.js").Cell[][]) => HTMLElement}
 */
export function rangePlot(series) {
  const range = h("select", { name: "range", "aria-label": "Range" }, Object.entries(RANGES).map(([name, value]) => h("option", { value }, name)))
  const aggregation = h("select", { name: "aggregation", "aria-label": "Aggregation" }, AGGREGATIONS.map(name => h("option", null, name)))
  const figure = h("div", null)
  const root = h("div.range", null, range, aggregation, figure)
  /** @type {{ cursor: string, samples: string[][] }} */
  let page = { cursor: "", samples: [] }

  async function aggregate() {
    const query = { ...series, cursor: page.cursor, span: range.value, aggregation: aggregation.value }
    const { bucket_ms, buckets } = await fetchSeries(query)
    return plot(buckets, "bucket", `${query.aggregation} per ${bucket_ms < 60000 ? millis(bucket_ms) : span(bucket_ms)}, `)
  }

  async function draw() {
    aggregation.hidden = range.value === PAGE
    const status = h("p.soft", { role: "status" }, "Loading…")
    figure.replaceChildren(status)
    const content = range.value === PAGE ? plot(page.samples, "sample") : await aggregate().catch(error => h("p.bad", { role: "alert" }, error.message))
    // A later request has removed the status.
    status.replaceWith(content ?? "")
  }

  for (const select of [range, aggregation]) select.addEventListener("change", draw)
  return (cursor, rows) => {
    page = { cursor, samples: rows.map(row => row.map(cell => cell.text)) }
    draw()
    return root
  }
}
