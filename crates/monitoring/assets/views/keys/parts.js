/* The elements that the key list and the value panel share. */

import { HttpError, loginForm, needsLogin } from "../../lib/api.js"
import { h } from "../../lib/dom.js"
import { bytes, span } from "../../lib/format.js"

/**
 * How each reply of TYPE is shown. A type without columns is one text. `cursor` names the position that a user can jump to.
 * @type {Record<string, { name: string, unit: string, columns: string[], cursor?: string }>}
 */
export const TYPES = {
  string: { name: "string", unit: "Bytes", columns: [], cursor: "Byte offset" },
  hash: { name: "hash", unit: "Fields", columns: ["Field", "Value"] },
  list: { name: "list", unit: "Elements", columns: ["Index", "Element"], cursor: "Index" },
  set: { name: "set", unit: "Members", columns: ["Member"] },
  zset: { name: "zset", unit: "Members", columns: ["Rank", "Member", "Score"], cursor: "Rank" },
  stream: { name: "stream", unit: "Entries", columns: ["ID, newest first", "Fields"], cursor: "Entry ID" },
  "TSDB-TYPE": { name: "series", unit: "Samples", columns: ["Time (UTC), newest first", "Timestamp", "Value"], cursor: "Timestamp" },
  "ReJSON-RL": { name: "json", unit: "Bytes", columns: [], cursor: "Byte offset" },
  "MBbloom--": { name: "bloom", unit: "Items", columns: ["Parameter", "Value"] },
  MBbloomCF: { name: "cuckoo", unit: "Items", columns: ["Parameter", "Value"] },
  "CMSk-TYPE": { name: "count-min", unit: "Total count", columns: ["Parameter", "Value"] },
  "TopK-TYPE": { name: "top-k", unit: "Items", columns: ["Rank", "Item", "Count"], cursor: "Rank" },
  "TDIS-TYPE": { name: "t-digest", unit: "Observations", columns: ["Quantile", "Estimate"] },
}

export const denied = () => h("span.soft", { title: "This user may not run the command that reports it" }, "denied")

/** @param {import("./api.js").KeySummary} key */
export const properties = key => ({
  type: key.type === null ? denied() : h("span.type", null, TYPES[key.type]?.name ?? key.type),
  ttl: key.ttl_ms === null ? denied() : key.ttl_ms < 0 ? h("span.soft", null, "none") : span(key.ttl_ms),
  size: key.bytes === null ? denied() : bytes(key.bytes),
})

/** @param {string} text */
export const dataText = text => text === "" ? h("i.soft", null, "(empty)") : h("bdi.data", null, text)

/**
 * @param {string} label
 * @param {() => void} click
 */
export function button(label, click, disabled = false) {
  const element = h("button", { type: "button" }, label)
  element.disabled = disabled
  element.addEventListener("click", click)
  return element
}

/** @typedef {{ content: import("../../lib/dom.js").Child, next: string | null, cursorName?: string }} LoadedPage */

/**
 * Shows one page at a time, with navigation and errors. Only the latest request is shown.
 * @param {(cursor: string, status: HTMLElement) => Promise<LoadedPage>} load `status` is on the page for as long as the result is wanted.
 */
export function pager(load) {
  const body = h("div", null)
  const controls = h("div.controls", null)
  const root = h("div.pager", null, body, controls)

  /** @param {string[]} cursors Those of the visited pages, ending with the one to show. */
  async function show(cursors) {
    const focused = controls.contains(document.activeElement) && document.activeElement?.textContent
    const status = h("span.soft", { role: "status" }, "Loading…")
    controls.replaceChildren(status)
    root.setAttribute("aria-busy", "true")
    const { content, next, cursorName } = await load(cursors[cursors.length - 1], status).catch(errorPage)
    if (!status.isConnected) return
    root.setAttribute("aria-busy", "false")
    body.replaceChildren(h("div", null, content))
    controls.replaceChildren(button("Refresh", () => show(cursors)))
    if (cursors.length > 1 || next !== null) {
      controls.prepend(button("Previous", () => show(cursors.slice(0, -1)), cursors.length === 1),
        button("Next", () => show([...cursors, next ?? ""]), next === null))
      if (cursorName) controls.append(jumpForm(cursorName, cursors[cursors.length - 1], cursor => show([...cursors, cursor])))
    }
    Array.from(controls.querySelectorAll("button")).find(element => element.textContent === focused)?.focus()
  }

  show([""])
  return root
}

/**
 * @param {unknown} error
 * @returns {LoadedPage}
 */
function errorPage(error) {
  const message = error instanceof HttpError ? error.message : `The request failed: ${error}`
  const content = needsLogin(error) ? loginForm(error, "Log in with a database user to browse keys.") : h("p.bad", { role: "alert" }, message)
  return { content, next: null }
}

/**
 * @param {string} name
 * @param {string} value
 * @param {(cursor: string) => void} jump
 */
function jumpForm(name, value, jump) {
  const input = h("input", { value, pattern: "[0-9]+(-[0-9]+)?" })
  const form = h("form", null, h("label.soft", null, `${name} `, input), h("button", null, "Go"))
  form.addEventListener("submit", event => {
    event.preventDefault()
    jump(input.value)
  })
  return form
}
