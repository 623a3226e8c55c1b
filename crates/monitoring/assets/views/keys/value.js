/* The properties of one key, and the pages of its value. */

import { h } from "../../lib/dom.js"
import { bytes, count } from "../../lib/format.js"
import { fetchValue, hashOf } from "./api.js"
import { dataText, denied, pager, properties, TYPES } from "./parts.js"
import { sampleTime } from "./plot.js"
import { rangePlot } from "./range.js"

/** @typedef {import("./api.js").Cell} Cell */
/** @typedef {import("./api.js").ValuePage} ValuePage */

/**
 * @param {import("./api.js").Search} search
 * @param {string} key
 */
export function valuePanel(search, key) {
  const plot = rangePlot({ db: search.db, key })
  const pages = pager(async cursor => {
    const page = await fetchValue({ db: search.db, key, cursor })
    const content = [
      facts(page),
      page.labels.length > 0 && h("p.labels", null, page.labels.map(label => dataText(label.join("=")))),
      page.type === "TSDB-TYPE" && plot(cursor, page.rows),
      h("div.rows", { tabindex: 0, "data-type": page.type }, TYPES[page.type].columns.length ? table(page) : cell(page.rows[0][0])),
    ]
    return { content, next: page.next, cursorName: TYPES[page.type].cursor }
  })
  return h("div", null, h("a.back", { href: hashOf(search) }, "← Keys"), h("h2", null, dataText(key)), pages)
}

/** @param {ValuePage} page */
function facts(page) {
  const { type, ttl, size } = properties(page)
  const all = { Type: type, TTL: ttl, Size: size, [TYPES[page.type].unit]: page.length === null ? denied() : count(page.length) }
  return h("dl", null, Object.entries(all).map(([name, value]) => h("div", null, h("dt.soft", null, name), h("dd", null, value))))
}

/** @param {ValuePage} page */
function table({ type, rows }) {
  if (!rows.length) return h("p.soft.placeholder", null, "Nothing on this page.")
  const head = h("tr", null, TYPES[type].columns.map(name => h("th", null, name)))
  const body = rows.map(row => h("tr", null, columns(type, row).map(content => h("td", null, content))))
  return h("table", null, h("thead", null, head), h("tbody", null, body))
}

/**
 * @param {string} type
 * @param {Cell[]} row
 * @returns {import("../../lib/dom.js").Child[]}
 */
function columns(type, row) {
  if (type === "TSDB-TYPE") return [sampleTime(row[0].text), ...row.map(cell)]
  if (type !== "stream") return row.map(cell)
  const fields = []
  for (let index = 1; index < row.length; index += 2) fields.push(h("div", null, h("span.soft", null, cell(row[index]), ": "), cell(row[index + 1])))
  return [cell(row[0]), fields]
}

/** @param {Cell} cell */
const cell = ({ text, binary, omitted_bytes }) => [
  binary && [h("span.type", { title: "Bytes are escaped as \\xNN" }, "binary"), " "],
  dataText(text),
  omitted_bytes > 0 && h("span.risk", null, ` … ${bytes(omitted_bytes)} not shown`),
]
