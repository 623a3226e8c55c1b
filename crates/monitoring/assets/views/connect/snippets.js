/* The connection string or code of each client library, with the settings of docs/develop/clients.md. No password ever reaches this module. */

/** @typedef {{ host: string, port: number }} HostPort */
/**
 * @typedef {object} Target
 * @property {"endpoint" | "single" | "cluster" | "sentinel" | "replicas"} kind `single` and `replicas` are the client ports of standalone mode.
 * @property {HostPort[]} addresses
 * @property {string} master The Sentinel master name.
 * @property {string} user Empty for `default`.
 * @property {boolean} auth
 * @property {boolean} tls
 * @property {number} timeoutMs
 */
/** @typedef {{ name: string, language: string, kinds: string[], snippet: (target: Target) => string, hint?: (target: Target) => string }} ClientLibrary */

export const PASSWORD_VARIABLE = "REDIS_PASSWORD"

const JAVA_PASSWORD = `System.getenv("${PASSWORD_VARIABLE}")`
const PLAIN = ["endpoint", "single"]
const USUAL = [...PLAIN, "cluster", "sentinel"]

/** @type {ClientLibrary[]} */
export const CLIENTS = [
  { name: "StackExchange.Redis", language: ".NET", kinds: [...USUAL, "replicas"], snippet: stackExchange, hint: stackExchangeHint },
  { name: "redis-py", language: "Python", kinds: USUAL, snippet: redisPy },
  { name: "Spring Data Redis", language: "Java, with Lettuce or Jedis", kinds: USUAL, snippet: spring },
  { name: "Jedis", language: "Java", kinds: PLAIN, snippet: jedis },
  { name: "Lettuce", language: "Java", kinds: PLAIN, snippet: lettuce, hint: () => "The filter keeps Lettuce from resending commands after a reconnect." },
  { name: "Redisson", language: "Java", kinds: PLAIN, snippet: redisson, hint: () => "Without the batch size of 1, versions 3.44 to 4.3 lose their locks in cluster mode." },
  { name: "go-redis", language: "Go", kinds: USUAL, snippet: goRedis },
  { name: "rueidis", language: "Go", kinds: PLAIN, snippet: rueidis, hint: () => "With rueidislock, set TryNextAfter to two seconds." },
  { name: "ioredis", language: "Node.js", kinds: USUAL, snippet: ioredis },
  { name: "redis-cli", language: "shell", kinds: [...PLAIN, "cluster"], snippet: redisCli },
  { name: "URL", language: "node-redis, redis-rs, redis-rb and others", kinds: PLAIN, snippet: url },
]

/** @param {HostPort} address */
const authority = ({ host, port }) => host.includes(":") ? `[${host}]:${port}` : `${host}:${port}`

/**
 * A string literal of Python, Java, Go and JavaScript.
 * @param {string} text
 */
const quote = text => JSON.stringify(text)

/** @param {string} text */
const shellWord = text => /^[\w.:-]+$/.test(text) ? text : `'${text.replace(/'/g, "'\\''")}'`

/**
 * Joins the parts that apply.
 * @param {string} separator
 * @param {...(string | false)} parts
 */
const join = (separator, ...parts) => parts.filter(Boolean).join(separator)

/** @param {Target} target */
function stackExchange({ kind, addresses, master, user, tls, timeoutMs }) {
  return join(",", ...addresses.map(authority), kind === "sentinel" && `serviceName=${master}`, user && !user.includes(",") && `user=${user}`,
    tls && "ssl=true", "abortConnect=false", kind !== "endpoint" && "configCheckSeconds=1,connectTimeout=1000", `syncTimeout=${timeoutMs}`)
}

/** @param {Target} target */
function stackExchangeHint({ kind, user, auth }) {
  return join(" ", auth && "Parse it with ConfigurationOptions.Parse, then set Password.",
    user.includes(",") && "Set User too, because a connection string cannot quote a comma.",
    kind === "sentinel" && "Prefer the data ports: with Sentinel, Connect throws during an election.")
}

/** @param {Target} target */
function redisCli({ kind, addresses: [{ host, port }], user, auth, tls }) {
  return join(" ", auth && `REDISCLI_AUTH="$${PASSWORD_VARIABLE}"`, "redis-cli", kind === "cluster" && "-c", `-h ${shellWord(host)} -p ${port}`,
    user && `--user ${shellWord(user)}`, tls && "--tls")
}

/** @param {Target} target */
function redisPy({ kind, addresses, master, user, auth, tls, timeoutMs }) {
  const nodes = addresses.map(({ host, port }) => `(${quote(host)}, ${port})`)
  const isCluster = kind === "cluster"
  const backoff = isCluster ? "ExponentialWithJitterBackoff" : "NoBackoff"
  const options = join(",\n    ", user && `username=${quote(user)}`, auth && `password=os.environ["${PASSWORD_VARIABLE}"]`, tls && "ssl=True",
    `socket_timeout=${timeoutMs / 1000}`, "socket_connect_timeout=1", `retry=Retry(${backoff}${isCluster ? "(base=0.01, cap=0.1), 10" : "(), 0"})`)
  return join("\n", auth && "import os", "import redis", `from redis.backoff import ${backoff}`, "from redis.retry import Retry\n",
    `options = dict(\n    ${options},\n)`,
    PLAIN.includes(kind) ? `client = redis.Redis(${quote(addresses[0].host)}, ${addresses[0].port}, **options)` : `seeds = [${nodes.join(", ")}]`,
    isCluster && "nodes = [redis.cluster.ClusterNode(*seed) for seed in seeds]\nclient = redis.RedisCluster(startup_nodes=nodes, **options)",
    kind === "sentinel" && `sentinel = redis.Sentinel(seeds, sentinel_kwargs=options)\nclient = sentinel.master_for(${quote(master)}, **options)`)
}

/** @param {Target} target */
function spring({ kind, addresses, master, user, auth, tls, timeoutMs }) {
  const login = [user && `username=${user}`, auth && `password=\${${PASSWORD_VARIABLE}}`]
  const properties = [
    ...PLAIN.includes(kind) ? [`host=${addresses[0].host}`, `port=${addresses[0].port}`] : [`${kind}.nodes=${addresses.map(authority)}`],
    ...kind === "sentinel" ? [`master=${master}`, ...login].map(line => line && `sentinel.${line}`) : [],
    ...kind === "cluster" ? ["lettuce.cluster.refresh.period=1s"] : [],
    ...login, tls && "ssl.enabled=true", `timeout=${timeoutMs}ms`, "connect-timeout=1s",
  ]
  return join("\n", ...properties.map(line => line && `spring.data.redis.${line.replace(/\\/g, "\\\\")}`))
}

/** @param {Target} target */
function jedis({ addresses: [{ host, port }], user, auth, tls, timeoutMs }) {
  const config = join("\n    .", "DefaultJedisClientConfig.builder()", user && `user(${quote(user)})`, auth && `password(${JAVA_PASSWORD})`,
    tls && "ssl(true)", `socketTimeoutMillis(${timeoutMs})`, "build()")
  return `JedisClientConfig config = ${config};\nJedisPool pool = new JedisPool(new HostAndPort(${quote(host)}, ${port}), config);`
}

/** @param {Target} target */
function lettuce({ addresses: [{ host, port }], user, auth, tls, timeoutMs }) {
  const login = user ? `withAuthentication(${quote(user)}, ${JAVA_PASSWORD})` : `withPassword(${JAVA_PASSWORD}.toCharArray())`
  const uri = join("\n    .", `RedisURI.Builder.redis(${quote(host)}, ${port})`, auth && login, tls && "withSsl(true)",
    `withTimeout(Duration.ofMillis(${timeoutMs}))`, "build()")
  return join("\n", `RedisURI uri = ${uri};`, "RedisClient client = RedisClient.create(uri);",
    "client.setOptions(ClientOptions.builder()\n    .replayFilter(command -> true)\n    .build());")
}

/** @param {Target} target */
function redisson(target) {
  const { user, auth, timeoutMs } = target
  const server = join("\n    .", "config.useSingleServer()", `setAddress(${quote(url({ ...target, user: "" }))})`,
    user && `setUsername(${quote(user)})`, auth && `setPassword(${JAVA_PASSWORD})`, `setTimeout(${timeoutMs})`)
  return join("\n", "Config config = new Config();", "config.setLockWatchdogBatchSize(1);", `${server};`,
    "RedissonClient client = Redisson.create(config);")
}

/** @param {Pick<Target, "user" | "auth">} target */
function goLogin({ user, auth }) {
  return [user && `Username: ${quote(user)}`, auth && `Password: os.Getenv("${PASSWORD_VARIABLE}")`]
}

/** @param {Target} target */
function rueidis(target) {
  const fields = join(",\n\t", `InitAddress: []string{${quote(authority(target.addresses[0]))}}`, ...goLogin(target),
    target.tls && "TLSConfig: &tls.Config{}", "ForceSingleClient: true")
  return `client, err := rueidis.NewClient(rueidis.ClientOption{\n\t${fields},\n})`
}

/** @param {Target} target */
function goRedis({ kind, addresses, master, user, auth, tls, timeoutMs }) {
  const all = addresses.map(address => quote(authority(address)))
  const seeds = `Addrs: []string{${all.join(", ")}}`
  const login = goLogin({ user, auth })
  const variant = kind === "cluster" ? "Cluster" : kind === "sentinel" ? "Failover" : ""
  const discovery = kind === "sentinel"
    ? [`MasterName: ${quote(master)}`, ...[seeds, ...login].map(field => field && `Sentinel${field}`)]
    : [kind === "cluster" ? seeds : `Addr: ${all[0]}`]
  const fields = join(",\n\t", ...discovery, ...login, tls && "TLSConfig: &tls.Config{}", "DialTimeout: time.Second",
    `ReadTimeout: ${timeoutMs} * time.Millisecond`, "MaxRetries: -1")
  return `client := redis.New${variant}Client(&redis.${variant}Options{\n\t${fields},\n})`
}

/** @param {Target} target */
function ioredis({ kind, addresses, master, user, auth, tls, timeoutMs }) {
  const nodes = addresses.map(({ host, port }) => `host: ${quote(host)}, port: ${port}`)
  const seeds = `const seeds = [\n${nodes.map(node => `  { ${node} },\n`).join("")}]`
  const password = `process.env.${PASSWORD_VARIABLE}`
  const sentinel = ["sentinels: seeds", `name: ${quote(master)}`, user && `sentinelUsername: ${quote(user)}`, auth && `sentinelPassword: ${password}`,
    tls && "sentinelTLS: {}", tls && "enableTLSForSentinelMode: true"]
  const options = join(",\n  ", PLAIN.includes(kind) && nodes[0], ...kind === "sentinel" ? sentinel : [], user && `username: ${quote(user)}`,
    auth && `password: ${password}`, tls && "tls: {}", `commandTimeout: ${timeoutMs}`, "autoResendUnfulfilledCommands: false")
  const client = kind === "cluster" ? `Redis.Cluster(seeds, { redisOptions: {\n  ${options},\n} })` : `Redis({\n  ${options},\n})`
  return join("\n", !PLAIN.includes(kind) && seeds, `const client = new ${client}`)
}

/** @param {Target} target */
function url({ addresses, user, tls }) {
  return `${tls ? "rediss" : "redis"}://${user && `${encodeURIComponent(user)}@`}${authority(addresses[0])}`
}
