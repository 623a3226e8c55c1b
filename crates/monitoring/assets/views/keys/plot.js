/* Plots a part of a time series. Unlike the overview's metrics, its samples can be irregular, negative or NaN. */

import { h, svg } from "../../lib/dom.js"

/** The width and height of the SVG coordinate system, which is stretched to fit. */
const SIZE = 1000

/** @param {string} timestamp Milliseconds since the Unix epoch, possibly beyond the range of dates. */
export function sampleTime(timestamp) {
  const date = new Date(Number(timestamp))
  return Number.isNaN(date.getTime()) ? timestamp : date.toISOString().replace("T", " ").replace(/(\.000)?Z/, "")
}

/**
 * Maps `low` to 0 and `high` to `SIZE`. Halving avoids an overflow between extreme values.
 * @param {number} value
 * @param {number} low
 * @param {number} high
 */
const scale = (value, low, high) => high / 2 === low / 2 ? SIZE / 2 : (value / 2 - low / 2) / (high / 2 - low / 2) * SIZE

/**
 * Rounds to a hundredth of the range, which is what a plot can show.
 * @param {number} value
 * @param {number} low
 * @param {number} high
 */
function rounded(value, low, high) {
  const digits = low === high ? 8 : 3 + Math.ceil(Math.log10(Math.max(-low, high) / 2 / (high / 2 - low / 2)))
  return +value.toPrecision(Math.min(15, Math.max(3, digits)))
}

/**
 * @param {string[][]} rows Timestamps and values, newest first.
 * @param {string} unit What a row is.
 */
export function plot(rows, unit, description = "") {
  const samples = rows.map(([time, value]) => ({ time, value: Number(value) })).reverse()
  const values = samples.map(sample => sample.value).filter(Number.isFinite)
  if (!values.length) return null
  const low = Math.min(...values)
  const high = Math.max(...values)
  const first = samples[0].time
  const last = samples[samples.length - 1].time
  const points = samples.map(sample => ({ ...sample, x: scale(+sample.time, +first, +last), y: SIZE - scale(sample.value, low, high) }))
  // NaN leaves a gap. `h0` draws an isolated sample as a dot.
  const steps = points.map(({ x, y, value }, index) =>
    !Number.isFinite(value) ? "" : Number.isFinite(points[index - 1]?.value) ? `L${x} ${y}` : `M${x} ${y}h0`)

  const summary = `${description}${samples.length.toLocaleString("en")} ${unit}${samples.length === 1 ? "" : "s"}, min ${rounded(low, low, high)}, max ${rounded(high, low, high)}`
  const caption = h("figcaption.soft", null, summary)
  const cursor = svg("path.cursor", null)
  const chart = svg("svg", { viewBox: `0 0 ${SIZE} ${SIZE}`, preserveAspectRatio: "none", role: "img", "aria-label": summary },
    [0, SIZE / 2, SIZE].map(y => svg("path.rule", { d: `M0 ${y}H${SIZE}` })),
    svg(values.length === 1 ? "path.line.dot" : "path.line", { d: steps.join("") }), cursor)
  /** @param {PointerEvent} event */
  const inspect = event => {
    const { left, right } = chart.getBoundingClientRect()
    const x = scale(event.clientX, left, right)
    const nearest = points.reduce((best, point) => Math.abs(point.x - x) < Math.abs(best.x - x) ? point : best)
    cursor.setAttribute("d", `M${nearest.x} 0V${SIZE}`)
    caption.textContent = `${nearest.value} at ${sampleTime(nearest.time)} UTC`
  }
  chart.addEventListener("pointerdown", inspect)
  chart.addEventListener("pointermove", inspect)
  chart.addEventListener("mouseleave", () => {
    cursor.removeAttribute("d")
    caption.textContent = summary
  })
  const ticks = [high, low / 2 + high / 2, low].map((value, index) => h("span", null, (low < high || index === 1) && rounded(value, low, high)))
  return h("figure", null, caption, h("div.y-axis", null, ticks), chart, h("div.x-axis", null, [first, last].map(time => h("span", null, sampleTime(time)))))
}
