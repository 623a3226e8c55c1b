/* The page of the web console. It asks its server for /console/overview every second while it is visible, and for /console/details every ten
   seconds once the password is known. Longer spans come from /console/history. It changes nothing. Clients choose their names and keys, so every text becomes a text node, never HTML. */

import "./shell.js"
import { getJson, loginForm, needsLogin, poll } from "./lib/api.js"
import { ChartGrid } from "./lib/chart.js"
import { byId as $, command, h, update } from "./lib/dom.js"
import { bytes, count, few, millis, percent, span } from "./lib/format.js"
import { publishOverview } from "./lib/overview.js"
import { backupAge, backupProgress, migrationProgress } from "./lib/progress.js"
import { showDatabases } from "./databases.js"
import { showShards } from "./shards.js"
import { showStandby } from "./standby.js"

const MINUTES = 10
const SHOWN_MOVES = 3
const SIGNS = { well: "✓", advice: "●", risk: "▲", bad: "✕" }

/** The last overview, the rows of figures of the last minutes, and those that are shown. */
let now = null, recent = [], rows = []
/** The chosen span, and the history's last answer for it: null for the last minutes, and while there is none. */
let chosen_span = "minutes", past = null
const events = () => (past ?? now).events
/** How far the server's clock is ahead of this one by each of the last answers, and the part of each second in which this page asks. */
let offsets_ms = [], phase_ms = 100
/** A shared answer has an old time, so the largest offset counts. */
const aheadMs = () => offsets_ms.length ? Math.max(...offsets_ms) : 0
const isOverviewOpen = () => document.body.dataset.view === "overview"

const show = (id, ...children) => update($(id), ...children)

/** A time of day in UTC, as in the logs; with the date when that is another day. */
function clock(ms) {
  const [day, time] = new Date(ms).toISOString().split("T")
  return (now && new Date(now.now_ms).toISOString().startsWith(day) ? "" : day.slice(5) + " ") + time.slice(0, 8)
}
const sign = level => h("span." + level, { "aria-hidden": "true" }, SIGNS[level] + " ")
const since = ms => h("small", null, `since ${clock(ms)}, for ${span(now.now_ms - ms)}`)

function showHealth() {
  const { problems, servers, shards, moves, upgrade, well_since_ms } = now
  const level = problems.length ? problems[0].level : "well"
  document.body.className = ""
  document.title = `${SIGNS[level]} ${problems[0]?.title ?? "Kvorum"}`
  $("health").className = "is-" + level
  const well = () => h("div", null,
    h("h2", null, sign("well"), "Healthy", since(well_since_ms)),
    h("p", null, `${servers.length} ${servers.length === 1 ? "server is" : "servers are"} up. Every shard has a leader and all its replicas (${shards.length} ${shards.length === 1 ? "shard" : "shards"}).`))
  show("health", problems.map(problem => h("div", null,
    h("h2", null, sign(problem.level), problem.title, since(problem.since_ms)),
    h("p", null, problem.means),
    problem.remedies.map(remedy => h("p", null, remedy.text, " ", remedy.command && command(remedy.command))))),
    problems.length === 0 && well(), migrationProgress(now), moves.slice(0, SHOWN_MOVES).map(move => h("p.soft", null, move)),
    moves.length > SHOWN_MOVES && h("p.soft", null, `And ${moves.length - SHOWN_MOVES} more.`),
    backupProgress(now), now.cluster && backupAge(now),
    upgrade && h("p", null, upgrade.split("`").map((part, index) => index % 2 ? command(part) : part)))
}

/** Events of the time that the charts show have numbers, from the oldest on. Snapshots are too frequent for the charts. */
function numbered() {
  const from = rows.length ? rows[0][0] : Infinity
  const marked = events().slice(0, 100).filter(event => event.at_ms >= from && event.kind !== "snapshot").reverse()
  return new Map(marked.map((event, index) => [event, index + 1]))
}

function showEvents() {
  const numbers = numbered()
  const line = event => h("li", null, h("i", null, numbers.get(event)), h("time", { datetime: new Date(event.at_ms).toISOString() }, clock(event.at_ms)),
    h("div", null, event.title, event.until_ms === null && h("span.risk", null, " ▲ ongoing"), event.details.map(text => h("div.soft", null, text))))
  show("events", h("h2", null, "Events ", h("small", null, "UTC; numbers match the chart markers")),
    events().length ? h("ol", null, events().slice(0, 100).map(line)) : h("p.soft", null, "No events."))
}

/** A chart with `names` has a legend. Its first column is filled, unless it has a logarithmic scale. An optional one needs a value. */
const CHARTS = [
  { title: "Commands per second", columns: ["commands_per_second", "gets_per_second", "sets_per_second"], names: ["all", "gets", "sets"], format: few },
  { title: "Command latency", columns: ["p99_ms", "p50_ms"], names: ["p99", "p50"], format: millis, log: true },
  { title: "Errors per second", columns: ["errors_per_second", "full_errors_per_second", "unavailable_errors_per_second", "unknown_errors_per_second",
    "refused_connections_per_second", "command_errors_per_second"], names: ["all", "OOM or disk full", "unavailable", "unknown outcome", "refused", "command errors"], format: few },
  { title: "Hit ratio", columns: ["hit_ratio"], format: percent },
  { title: "Hit ratio of proxy caches", columns: ["proxy_hit_ratio"], format: percent, optional: true },
  { title: "Hits and misses per second", columns: ["hits_per_second", "misses_per_second"], names: ["hits", "misses"], format: few },
  { title: "Keys removed per second", columns: ["evicted_per_second", "expired_per_second"], names: ["evicted", "expired"], format: few },
  { title: "Data size", columns: ["data_bytes", "limit_bytes"], names: ["stored", "limit"], format: bytes, limited: true },
  { title: "Keys", columns: ["keys"], format: count },
  { title: "Total memory usage", columns: ["memory_bytes"], format: bytes },
  { title: "Connections", columns: ["connections"], format: count },
  { title: "Disk sync latency", columns: ["sync_p99_ms"], names: ["p99"], format: millis, log: true },
  { title: "Lowest free disk space", columns: ["disk_free_bytes"], format: bytes },
]
const grid = new ChartGrid($("figures"))

function showFigures() {
  const step = past?.step_ms ?? 2000, all = chosen_span === "minutes" ? recent : past?.rows ?? []
  // A row without figures breaks the lines where no server ran.
  rows = all.flatMap((row, index) => index && row[0] - all[index - 1][0] > 3 * step ? [row.map((_, column) => column ? null : row[0] - step), row] : [row])
  const none = chosen_span === "minutes" ? "Collecting metrics…" : "Not enough history for this time range."
  if (!now.cluster) return show("figures")
  const values = index => rows.map(row => row[index])
  const series = ({ columns, names }) => columns.map((column, n) => ({ name: names?.[n], values: values(now.columns.indexOf(column)) }))
  const charts = CHARTS.map(chart => ({ ...chart, series: series(chart) })).filter(chart => !chart.optional || chart.series[0].values.some(Number.isFinite))
  grid.show(charts, values(0), [...numbered().keys()].map(event => event.at_ms), none)
}

function showOverview() {
  if (!now) return
  document.body.dataset.role = now.standby ? "standby" : "member"
  // The other views have nothing to show on a standby.
  if (now.standby && !isOverviewOpen()) location.hash = "#overview"
  if (!isOverviewOpen()) return
  if (now.standby) return showStandby(now.standby, grid)
  showShards(now)
  showDatabases(now)
  showFigures()
  showEvents()
}
addEventListener("hashchange", () => {
  showOverview()
  askDetails().catch(askPassword)
})
addEventListener("resize", showOverview)
document.addEventListener("focusin", ({ target }) => { if (target.tagName === "CODE") getSelection().selectAllChildren(target) })

/** Slow commands, clients and keys: names that only those may read who know the password. */
async function askDetails() {
  if (!isOverviewOpen() || $("details").querySelector("form")) return
  const { slow, clients, keys } = await getJson(`/console/details?span=${chosen_span}`)
  const table = (heads, lines) => h("table", null,
    h("thead", null, h("tr", null, heads.map(([text, kind]) => h(kind ? "th." + kind : "th", { scope: "col" }, text)))),
    h("tbody", null, lines.map(cells => h("tr", null, cells))))
  const named = ({ key, db }) => [key || "(empty name)", db > 0 && h("span.soft", null, ` database ${db}`)]
  const who = (name, { address, proxy }) => [name || "(no name)", " ", h("span.soft", null, proxy ? `${address} via proxy ${proxy}` : address)]
  show("details",
    h("h2", null, "Slow commands ", h("small", null, "in the selected range, grouped by key pattern")),
    slow.length ? table([["command"], ["client"], ["count", "number"], ["max", "number"]], slow.slice(0, 10).map(entry => [
      h("td", null, `${entry.command} ${entry.key}`), h("td", null, who(entry.client, entry)),
      h("td.number", null, count(entry.count)), h("td.number", null, millis(entry.worst_ms))])) : h("p.soft", null, "None."),
    h("h2", null, "Clients ", h("small", null, "by name and address")),
    clients.length ? table([["client"], ["connections", "number"], ["unused", "number"], ["commands/s", "number"]], clients.slice(0, 10).map(group => [
      h("td", null, who(group.name, group), group.leaks && h("div.risk", null, "▲ connection leak")),
      h("td.number", null, count(group.connections)), h("td.number", null, count(group.unused)), h("td.number", null, few(group.commands_per_second))])) : h("p.soft", null, "None."),
    h("h2", null, "Hot keys ", h("small", null, "estimated from recent samples")),
    keys.hot.length ? table([["key"], ["accesses/s", "number"]], keys.hot.slice(0, 10).map(hot => [
      h("td", null, named(hot)), h("td.number", null, count(hot.per_second))])) : h("p.soft", null, "None."),
    h("h2", null, "Big keys ", h("small", null, "16 KiB or larger")),
    keys.big.length ? table([["key"], ["type"], ["memory", "number"]], keys.big.slice(0, 10).map(big => [
      h("td", null, named(big)), h("td", null, big.kind), h("td.number", null, bytes(big.bytes))])) : h("p.soft", null, "None."))
}

function askPassword(error) {
  if (!needsLogin(error) || $("details").querySelector("form")) return
  $("details").replaceChildren(h("h2", null, "Slow commands, clients and keys"), loginForm(error, "Log in with a database user to see client and key names."))
}
addEventListener("login", () => {
  $("details").replaceChildren()
  askDetails().catch(askPassword)
})

/** The server of this page does not answer. The others have the page, too. */
function showSilence() {
  document.body.className = "is-old"
  document.title = "✕ Not responding"
  $("health").className = "is-bad"
  const others = now?.servers.filter(server => server.id !== now.server && server.console) ?? []
  show("health", h("div", null, h("h2", null, sign("bad"), "This server is not responding"),
    h("p", null, now ? `Last updated at ${clock(now.now_ms)} UTC. ` : "Check that it is running. ",
      others.length > 0 && "Open the console on another server: ", others.map(server => [h("a", { href: `${location.protocol}//${server.console}/` }, `server ${server.id}`), " "]))))
}

export async function askOverview() {
  // A server's samples may arrive late, so the newest rows are requested again.
  const after = recent.at(-6)?.[0] ?? 0
  const answer = await fetch(`/console/overview?after=${after}`, { signal: AbortSignal.timeout(4000) })
  if (answer.status === 503) phase_ms = Math.floor(Math.random() * 1000)
  if (!answer.ok) throw new Error(answer.statusText)
  now = await answer.json()
  offsets_ms = [...offsets_ms.slice(-9), now.now_ms - Date.now()]
  recent = [...recent.filter(row => row[0] <= after), ...now.rows].filter(row => row[0] > now.now_ms - MINUTES * 60000)
  $("cluster").textContent = now.cluster ? `${now.cluster.mode} mode · ${now.cluster.durability} · ${now.cluster.id.slice(0, 8)}` : ""
  $("clock").textContent = `${clock(now.now_ms)} UTC` + (now.server ? ` · server ${now.server}` : "")
  showHealth()
  showOverview()
  publishOverview(now)
}

async function askHistory() {
  const asked = chosen_span
  const answer = asked === "minutes" ? null : await fetch(`/console/history?span=${asked}`, { signal: AbortSignal.timeout(5000) })
  const found = answer?.ok ? await answer.json() : null
  if (asked !== chosen_span || !now || now.standby) return
  past = found
  showFigures()
  showEvents()
}
$("spans").addEventListener("click", ({ target }) => {
  if (!target.value) return
  for (const button of $("spans").children) button.setAttribute("aria-pressed", button === target)
  chosen_span = target.value
  grid.point(null)
  Promise.allSettled([askHistory(), askDetails()])
})

/** All pages ask at the same moment by the server's clock. So they share an answer, and disturb the server once a second. */
export function untilTurn() {
  const wait_ms = (phase_ms + 1000 - (Date.now() + aheadMs()) % 1000) % 1000
  return wait_ms < 500 ? wait_ms + 1000 : wait_ms
}

poll(askOverview, untilTurn, showSilence)
poll(askDetails, () => 10000, askPassword)
poll(askHistory, () => 20000, () => {})
