/* Connection strings for the main clients, for each way in which this cluster can be reached. */

import { currentUser, getJson, loginForm, needsLogin } from "../lib/api.js"
import { h } from "../lib/dom.js"
import { CLIENTS, PASSWORD_VARIABLE } from "./connect/snippets.js"

/** @typedef {import("./connect/snippets.js").HostPort} HostPort */
/**
 * @typedef {{ mode: string, proxy: HostPort | null, endpoint: HostPort | null, seeds: HostPort[], sentinels: HostPort[], master_name: string,
 *   internal: { endpoint: HostPort | null, seeds: HostPort[], sentinels: HostPort[] } | null,
 *   failover_hold_ms: number, tls: boolean, needs_certificate: boolean, needs_password: boolean }} ConnectionOptions
 */
/** @typedef {{ kind: import("./connect/snippets.js").Target["kind"], label: string, addresses: HostPort[], note: string }} Route */

/** An endpoint holds commands during a failover, so its clients wait this much longer than that. */
const HOLD_MARGIN_MS = 5000
const DIRECT_TIMEOUT_MS = 2000

/** @param {HTMLElement} root */
export function mount(root) {
  const section = h("section", { id: "connect", "aria-label": "Connection strings" }, h("p.soft", null, "Loading…"))
  root.append(section)
  getJson("/console/connect")
    .then(options => options ? panel(/** @type {ConnectionOptions} */ (options)) : h("p", null, "This server is not a member of a cluster."))
    .catch(error => needsLogin(error) ? loginForm(error, "Log in to see connection strings.") : h("p.bad", null, `The request failed: ${error}`))
    .then(content => section.replaceChildren(content))
  return () => section.remove()
}

/** @param {ConnectionOptions} options */
function routes({ mode, endpoint, seeds, sentinels }) {
  /** @type {Route[]} */
  const all = [
    { kind: "endpoint", label: "Endpoint", addresses: endpoint ? [endpoint] : [],
      note: "One address for plain clients. It hides failovers, but depends on this server unless a load balancer is in front." },
    { kind: "sentinel", label: "Sentinel", addresses: sentinels,
      note: "Sentinel clients look up the leader, and must reach every server." },
    mode === "cluster"
      ? { kind: "cluster", label: "Cluster", addresses: seeds, note: "Cluster clients connect to each shard's leader, and must reach every server." }
      : { kind: seeds.length > 1 ? "replicas" : "single", label: "Data ports", addresses: seeds, note: "For clients that find the leader among these addresses." },
  ]
  return all.filter(route => route.addresses.length)
}

/** @param {ConnectionOptions} options */
function panel(options) {
  const internal = options.internal ? routes({ ...options, ...options.internal }) : []
  /** @type {(Route & { value: string })[]} */
  const proxy = options.proxy ? [{ kind: "endpoint", value: "proxy", label: "Proxy", addresses: [options.proxy],
    note: "One address for plain clients. Their connections survive the loss of any server." }] : []
  const available = [
    ...proxy,
    ...routes(options).map(it => ({ ...it, value: it.kind })),
    ...internal.map(it => ({ ...it, value: `internal-${it.kind}`, label: `${it.label} (internal network)` })),
  ]
  const route = h("select", { name: "route" }, available.map(({ value, label }) => h("option", { value }, label)))
  const user = h("input", { name: "acl-user", value: currentUser() ?? "", placeholder: "default", maxlength: 256, autocomplete: "off", autocapitalize: "off" })
  const output = h("div", null)
  const render = () => {
    const { kind, addresses, note } = available[route.selectedIndex]
    const name = user.value.trim() === "default" ? "" : user.value.trim()
    const target = {
      kind, addresses, user: name, auth: options.needs_password || name !== "", tls: options.tls, master: options.master_name,
      timeoutMs: kind === "endpoint" ? options.failover_hold_ms + HOLD_MARGIN_MS : DIRECT_TIMEOUT_MS,
    }
    const notes = [
      note,
      !options.endpoint && !options.proxy && "Plain clients can follow failovers through an endpoint: set endpoint-port, or run kvorum proxy.",
      target.auth && `Passwords are never shown here. The code reads yours from ${PASSWORD_VARIABLE}.`,
      options.tls && "The client must trust the CA that issued the servers' certificates.",
      options.needs_certificate && "This cluster also requires a client certificate (mTLS).",
    ]
    const cards = CLIENTS.filter(client => client.kinds.includes(kind)).map(client => card(client, target))
    output.replaceChildren(h("p.soft", null, notes.filter(Boolean).join(" ")), h("div.snippets", null, cards))
  }
  route.addEventListener("change", render)
  user.addEventListener("input", render)
  render()
  return h("div", null, h("div.controls", null, h("label", null, "Connect through ", route), h("label", null, "User ", user)), output)
}

/**
 * @param {import("./connect/snippets.js").ClientLibrary} client
 * @param {import("./connect/snippets.js").Target} target
 */
function card({ name, language, snippet, hint }, target) {
  const text = snippet(target)
  const code = h("pre.data", { "data-client": name }, text)
  const copy = h("button", { "aria-label": `Copy for ${name}` }, "Copy")
  copy.addEventListener("click", async () => {
    getSelection()?.selectAllChildren(code)
    // The clipboard API is missing without TLS, except on loopback.
    const copied = await navigator.clipboard?.writeText(text).then(() => true, () => false)
    copy.textContent = copied || document.execCommand("copy") ? "Copied" : "Selected"
  })
  copy.addEventListener("blur", () => { copy.textContent = "Copy" })
  return h("article", null, h("h2", null, name, " ", h("small", null, language)), copy, code, hint && h("p.soft", null, hint(target)))
}
