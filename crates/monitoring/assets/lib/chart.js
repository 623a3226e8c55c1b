/* Line charts over time, in a grid with a shared cursor. */

import { h, svg, update } from "./dom.js"
import { bytes, count, dateTime, span } from "./format.js"

/** @typedef {number | null} Value Null where nothing was measured. */
/** @typedef {{ name?: string, values: Value[] }} Series One value for each time of the grid. */
/**
 * @typedef {object} Chart
 * @property {string} title
 * @property {Series[]} series
 * @property {(value: number) => string} format
 * @property {boolean} [log] Latencies: a logarithmic scale that keeps peaks.
 * @property {boolean} [compared] The series are peers. Otherwise the first one is the headline.
 * @property {boolean} [limited] The second series is a limit, which is drawn only when the first one comes near it.
 * @property {number} [floor] The lowest top of the scale.
 */
/** @typedef {{ times: number[], marks: number[], cursor: number | null, width: number }} Frame */

const HEIGHT = 100
const LEFT = 58
const LOWEST_MS = 0.01
const COLORS = 9
/** The distances of labels on the time axis, in seconds, and the pixels that a label needs. */
const TIME_STEPS = [15, 30, 60, 120, 300, 600, 1800, 3600, 10800, 21600, 43200, 86400, 172800, 604800]
const LABEL_WIDTH = 64

/**
 * The time range. It lasts at least a minute, so that the first samples are not stretched.
 * @param {number[]} times
 */
function range(times) {
  const last = times[times.length - 1]
  const length = Math.max(60000, last - times[0])
  return { from: last - length, length }
}

/**
 * Zero, and two to four round values, the last of which is at least `highest`.
 * @param {number} highest
 * @param {boolean} isWhole The values are counts.
 */
function valueTicks(highest, isWhole) {
  const unit = 10 ** Math.floor(Math.log10(highest / 4))
  const step = Math.max(Number(isWhole), [1, 2, 5].map(factor => factor * unit).find(step => 4 * step >= highest) ?? 10 * unit)
  return Array.from({ length: Math.ceil(highest / step - 1e-9) + 1 }, (_, index) => index * step)
}

/**
 * Round times with their labels. They leave room for the label at the right end.
 * @param {{ from: number, length: number }} range
 * @param {number} width
 */
function timeTicks({ from, length }, width) {
  const label_ms = length * LABEL_WIDTH / (width - LEFT)
  const step = 1000 * (TIME_STEPS.find(step => 1000 * step >= label_ms) ?? Math.max(...TIME_STEPS))
  const ticks = []
  for (let ms = Math.ceil(from / step) * step; ms < from + length - label_ms * 0.75; ms += step) {
    const text = dateTime(ms)
    ticks.push({ ms, text: ms % 86400000 === 0 ? text.slice(5, 10) : text.slice(11, step < 60000 ? 19 : 16) })
  }
  return ticks
}

/**
 * Reduces a series to about one point per pixel, and splits it at its gaps.
 * @param {Value[]} values
 * @param {Frame} frame
 * @param {boolean} keepPeaks
 */
function segments(values, { times, width }, keepPeaks) {
  const step = Math.ceil(times.length / (width - LEFT) * 1.5)
  /** @type {[number, number][][]} */
  const found = [[]]
  for (let end = times.length; end > 0; end -= step) {
    const known = values.slice(Math.max(0, end - step), end).flatMap(value => value ?? [])
    if (known.length === 0) found.unshift([])
    else found[0].unshift([times[end - 1], keepPeaks ? Math.max(...known) : known.reduce((sum, value) => sum + value) / known.length])
  }
  return found.filter(segment => segment.length > 0)
}

/**
 * Numbered tags for events. Neighbours share a tag.
 * @param {number[]} positions
 * @param {number} width
 */
function tags(positions, width) {
  /** @type {{ first: number, last: number }[]} */
  const groups = []
  for (const [index, at] of positions.entries()) {
    if (index > 0 && at - positions[index - 1] < 20) groups[groups.length - 1].last = index
    else groups.push({ first: index, last: index })
  }
  return groups.map(({ first, last }) => {
    const text = first === last ? `${first + 1}` : `${first + 1}–${last + 1}`
    const size = 9 + 6 * text.length
    const middle = Math.min(width - size / 2, (positions[first] + positions[last]) / 2)
    return [svg("rect.tag", { x: middle - size / 2, y: -16, width: size, height: 14, rx: 7 }), svg("text.on-tag", { x: middle, y: -5 }, text)]
  })
}

/**
 * @param {Chart} chart
 * @param {Frame} frame
 */
function draw({ title, series, format, log = false, compared, limited, floor = log ? 10 : 1 }, frame) {
  const { times, marks, cursor, width } = frame
  const { from, length } = range(times)
  const lines = series.map(({ name, values }, index) => {
    const parts = segments(values, frame, log)
    const current = values[cursor ?? times.length - 1]
    const peak = Math.max(0, ...parts.flat().map(([, value]) => value))
    return { name, parts, peak, color: `.series-${index % COLORS}`, label: current === null ? "–" : format(current) }
  }).filter((line, index) => compared || index === 0 || series.length <= 3 || line.peak > 0)
  const drawn = limited && lines[1].peak > 2 * lines[0].peak ? [lines[0]] : lines
  const highest = Math.max(0, ...drawn.map(line => line.peak))
  const rules = log ? [0.1, 1, 10, 100, 1000, 10000].filter(value => value < Math.max(highest * 1.06, floor))
    : valueTicks(Math.max(highest, floor), format === count || format === bytes)
  const top = log ? Math.max(highest * 1.06, floor) : rules[rules.length - 1]
  /** @param {number} ms An event that is newer than the last sample is drawn at the right edge. */
  const x = ms => +(LEFT + Math.min(1, (ms - from) / length) * (width - LEFT)).toFixed(1)
  /** @param {number} value */
  const scaled = value => log ? Math.log(Math.max(value, LOWEST_MS) / LOWEST_MS) : value
  /** @param {number} value */
  const y = value => +(HEIGHT * (1 - scaled(value) / scaled(top))).toFixed(1)
  /** @param {[number, number][]} part The first point is repeated, so that a single one is visible. */
  const path = part => "M" + [part[0], ...part].map(([ms, value]) => `${x(ms)} ${y(value)}`).join("L")
  /** @type {(kind: string, ms: number) => SVGElement} */
  const vertical = (kind, ms) => svg("line." + kind, { x1: x(ms), x2: x(ms), y1: 0, y2: HEIGHT })
  /** @param {number} ms */
  const clock = ms => dateTime(ms).slice(length > 12 * 3600000 ? 5 : 11)
  const legend = lines.map((line, index) => index === 0 && !compared
    ? h("span", null, h("strong", null, line.label), " ", h("span.soft", null, line.name))
    : h("span.soft", null, drawn.includes(line) && h("span" + line.color, { "aria-hidden": true }, "▬ "),
      compared ? [line.name, " ", h("b", null, line.label)] : `${line.label} ${line.name}`))
  return h("div", null, h("h2", null, title), h("p.legend", null, legend),
    svg("svg", { viewBox: `0 -17 ${width} 132`, role: "img", "aria-label": `${title}: at most ${format(highest)} in ${span(length)}` },
      rules.map(rule => [svg("line.rule", { x1: LEFT, x2: width, y1: y(rule), y2: y(rule) }), svg("text.value", { x: LEFT - 6, y: y(rule) + 4 }, format(rule))]),
      svg("line.rule", { x1: LEFT, x2: width, y1: HEIGHT, y2: HEIGHT }),
      cursor === null && timeTicks({ from, length }, width).map(({ ms, text }) => [
        svg("line.rule", { x1: x(ms), x2: x(ms), y1: 0, y2: HEIGHT + 3 }), svg("text.time", { x: x(ms), y: HEIGHT + 13 }, text)]),
      !log && !compared && svg("path.area", { d: lines[0].parts.map(part => `${path(part)}V${HEIGHT}H${x(part[0][0])}Z`).join("") }),
      drawn.map(line => svg("path.line" + line.color, { d: line.parts.map(path).join("") })),
      marks.map(ms => vertical("mark", ms)), tags(marks.map(x), width),
      cursor !== null && vertical("cursor", times[cursor]),
      svg("text", { x: width, y: HEIGHT + 13, "text-anchor": "end" }, cursor === null ? "now" : clock(times[cursor]))))
}

/** Pointing at a time in one chart shows its values in all. So do the arrow keys; Escape returns to the newest. */
export class ChartGrid {
  /** @param {HTMLElement} element Has the class `charts`. */
  constructor(element) {
    this.element = element
    /** @type {Chart[]} */
    this.charts = []
    /** @type {Frame} */
    this.frame = { times: [], marks: [], cursor: null, width: 0 }
    element.addEventListener("pointermove", event => this.point(this.indexAt(event)))
    element.addEventListener("pointerleave", () => this.point(null))
    element.addEventListener("keydown", event => {
      const step = { ArrowLeft: -5, ArrowRight: 5, Escape: 0 }[event.key]
      if (step === undefined) return
      this.point(step ? (this.frame.cursor ?? this.frame.times.length - 1) + step : null)
      event.preventDefault()
    })
  }

  /**
   * @param {Chart[]} charts
   * @param {number[]} times
   * @param {number[]} marks The times of events, the oldest first.
   */
  show(charts, times, marks = [], placeholder = "Collecting metrics…") {
    this.charts = charts
    Object.assign(this.frame, { times, marks })
    // An empty section is hidden, and has no width.
    if (times.length < 2 || !this.element.firstChild) update(this.element, h("p.soft", null, placeholder))
    this.point(this.frame.cursor)
  }

  /** @param {number | null} index */
  point(index) {
    const { frame } = this
    if (frame.times.length < 2) return
    frame.cursor = index === null ? null : Math.min(frame.times.length - 1, Math.max(0, index))
    frame.width = Math.max(120, parseFloat(getComputedStyle(this.element).gridTemplateColumns) || 200)
    update(this.element, this.charts.map(chart => draw(chart, frame)))
  }

  /** @param {PointerEvent} event */
  indexAt({ target, clientX }) {
    const box = target instanceof Element && target.closest("svg")?.getBoundingClientRect()
    if (!box) return null
    const { from, length } = range(this.frame.times)
    const at = from + (clientX - box.left - LEFT) / (box.width - LEFT) * length
    return this.frame.times.filter(ms => ms < at).length
  }
}
