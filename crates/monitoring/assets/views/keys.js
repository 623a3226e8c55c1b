/* The key browser: a search form, a page of keys, and the selected key's value. The search and the key are kept in the hash. */

import { h } from "../lib/dom.js"
import { currentSelection, hashOf } from "./keys/api.js"
import { keyList } from "./keys/list.js"
import { button, TYPES } from "./keys/parts.js"
import { valuePanel } from "./keys/value.js"

/** @param {HTMLElement} root */
export function mount(root) {
  const listSection = h("section", { id: "key-list", "aria-label": "Keys" })
  const valueSection = h("section", { id: "key-value", "aria-label": "Value" })
  const browser = h("div", { id: "key-browser" }, listSection, valueSection)
  root.append(browser)
  let shownSearch = ""

  function show() {
    const { key, ...search } = currentSelection()
    if (hashOf(search) !== shownSearch) {
      shownSearch = hashOf(search)
      const { form, setDatabases } = searchForm(search, next => {
        history.pushState(null, "", hashOf(next))
        shownSearch = ""
        show()
        listSection.querySelector("input")?.focus()
      })
      listSection.replaceChildren(form, keyList(search, setDatabases))
    }
    for (const link of listSection.querySelectorAll("a")) link.setAttribute("aria-current", String(link.dataset.key === key))
    browser.classList.toggle("has-key", key !== undefined)
    valueSection.replaceChildren(key === undefined ? h("p.soft.placeholder", null, "Select a key to see its value.") : valuePanel(search, key))
  }

  show()
  addEventListener("hashchange", show)
  return () => removeEventListener("hashchange", show)
}

/**
 * @param {import("./keys/api.js").Search} search
 * @param {(search: import("./keys/api.js").Search) => void} submit
 */
function searchForm(search, submit) {
  const match = h("input", {
    type: "search", name: "match", value: search.match, placeholder: "Pattern, such as user:*", "aria-label": "Pattern or key",
    autocapitalize: "off", autocomplete: "off", spellcheck: false,
  })
  const types = Object.entries(TYPES).map(([value, { name }]) => h("option", { value }, name))
  const type = h("select", { name: "type", "aria-label": "Type" }, h("option", { value: "" }, "All types"), types)
  type.value = search.type
  const db = h("select", { name: "db", "aria-label": "Database" })
  /** @param {number} length */
  const setDatabases = length => {
    const numbers = new Set([...Array.from({ length }, (_, number) => String(number)), search.db])
    db.replaceChildren(...[...numbers].map(value => h("option", { value }, `db ${value}`)))
    db.value = search.db
    db.hidden = numbers.size === 1
  }
  // A user who is denied this database gets no page, and still has to select another one.
  setDatabases(16)

  const open = button("Open key", () => { location.hash = hashOf({ ...search, key: match.value }) })
  open.title = "Open the key with exactly this name, without scanning"
  const form = h("form", { role: "search" }, match, type, db, h("button", null, "Search"), open)
  form.addEventListener("submit", event => {
    event.preventDefault()
    submit({ db: db.value, match: match.value, type: type.value })
  })
  for (const select of [type, db]) select.addEventListener("change", () => form.requestSubmit())
  return { form, setDatabases }
}
