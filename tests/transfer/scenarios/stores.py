"""Backup, restore, export and import with S3 and Azure Blob Storage."""

from checks import digest, noise
from object_stores import SAS_TOKEN, SECRET, STALL, ObjectStore, Request
from processes import Kvorum, Process, World, connect, wait


def back_up(world: World, cluster: Kvorum, store: ObjectStore, **env: str) -> Process:
    peer = f"127.0.0.1:{cluster.bases[0] + 98}"
    return world.kvorum("backup", "--server", peer, "--to", f"{store.url}/a folder", "--keep", 1, env=store.env | env)


def folders(store: ObjectStore) -> set[str]:
    return {name.rpartition("/")[0] for name in store.objects}


def round_trip(world: World) -> None:
    """Backups and RDB files of several parts are read back intact."""
    cluster = Kvorum(world, 1)
    for n in range(17):
        cluster.ask("SET", n, noise(1_050_000))
    expected = digest(cluster.leaders())
    for scheme in ("s3", "az"):
        store = ObjectStore(world, scheme)
        store.is_locked = True
        back_up(world, cluster, store).finish()
        assert len(store.parts) == 2
        world.kvorum("restore", "--verify", "--from", f"{store.url}/a folder", env=store.env).finish("intact")

        export = ["export", "--from", cluster.address, "--to", f"{store.url}/dump.rdb"]
        world.kvorum(*export, env=store.env).finish("17 keys")
        world.kvorum(*export, env=store.env).finish("exists", code=1)
        world.kvorum("import", "--from", export[-1], "--to", cluster.address, "--flush", env=store.env).finish()
        assert digest(cluster.leaders()) == expected


def log_archive(world: World) -> None:
    """A server archives its log in each locked store without an overwrite, and the listed argument undoes a FLUSHALL."""
    for scheme in ("s3", "az"):
        undo_flush(world, world.hundred_ports(), ObjectStore(world, scheme))


def undo_flush(world: World, port: int, store: ObjectStore) -> None:
    store.is_locked = True
    (home := world.path("server")).mkdir()
    config = home / "kvorum.toml"
    config.write_text(f'sentinel-port = 0\nbackup-to = "{store.url}"\nbackup-log = true')
    server = world.kvorum("server", "--standalone", "--base-port", port, "--config", config, env=store.env)

    def has(kind: str) -> bool:
        return server.check_alive() and any(f"/{kind}/" in name for name in list(store.objects))

    def restore(*flags: str) -> str:
        return world.kvorum("restore", "--from", store.url, *flags, env=store.env).finish()

    wait("a base backup", lambda: has("bases"))
    connect(port).mset({"a": 1, "b": 2})
    wait("the archived keys", lambda: "keys: 2," in restore("--verify", "--at", "latest"))
    connect(port).set("last", 3)
    connect(port).flushall()
    wait("the archived flush", lambda: has("flushes"))
    before = restore("--list").split("--at ")[1].strip()
    assert "keys: 3," in restore("--verify", "--at", before)
    assert not store.overwrites, store.overwrites
    server.kill()


def standby(world: World) -> None:
    """A standby needs only the store. Its promotion wins against an undo that reaches the store just after it."""
    for scheme in ("s3", "az"):
        switch_over(world, ObjectStore(world, scheme))


def switch_over(world: World, store: ObjectStore) -> None:
    def start(settings: str) -> tuple[int, Process]:
        (home := world.path("server")).mkdir()
        (config := home / "kvorum.toml").write_text(f"sentinel-port = 0\n{settings}")
        port = world.hundred_ports()
        return port, world.kvorum("server", "--standalone", "--base-port", port, "--config", config, env=store.env)

    def operate(port: int, words: str) -> Process:
        return world.kvorum(*words.split(), "--server", f"127.0.0.1:{port + 98}")

    primary, first = start(f'backup-to = "{store.url}"\nbackup-log = true')
    wait("a mark", lambda: first.check_alive() and any("/marks/" in name for name in list(store.objects)))
    connect(primary).set("a", 1)
    successor, second = start(f'restore-from = "{store.url}"\nstandby = true')
    second.expect("the standby is loading a shard")
    operate(primary, "cluster demote").finish()

    def promote_first(request: Request) -> int:
        if request.command == "PUT" and "/decisions/" in request.name:
            store.fault = lambda _: 0
            operate(successor, "standby promote").finish("is ready")
        return 0

    store.fault = promote_first
    operate(primary, "cluster demote --undo").finish("was promoted", code=1)
    assert connect(successor).incr("a") == 2
    first.kill()
    second.kill()


def protected_container(world: World) -> None:
    """Retention waits for an immutability policy, and then leaves no directory. A lost reply is no conflict."""
    cluster, store = Kvorum(world, 1), ObjectStore(world, "az")
    store.is_locked = True
    store.directories = set()

    def lose_reply(request: Request) -> int:
        if request.command != "PUT" or request.name in store.objects:
            return 0
        store.objects[request.name] = request.body
        return 503

    back_up(world, cluster, store).finish()
    store.directories |= {f"{folder}/{child}" for folder in folders(store) for child in ("a/", "a/b/")}
    store.fault = lose_reply
    back_up(world, cluster, store).finish("still keeps: 1")
    store.is_locked = False
    back_up(world, cluster, store).finish("removed: 2")
    assert store.directories == {"a folder/"} | {f"{folder}/" for folder in folders(store)}, store.directories


def resharding_restore(world: World) -> None:
    """A restore into more shards downloads the backup once, and leaves no copy."""
    store = ObjectStore(world, "s3")
    back_up(world, Kvorum(world, 1), store).finish()
    requests: list[tuple[str, str]] = []
    store.fault = lambda request: requests.append((request.command, request.name.rpartition("/")[2])) or 0
    (home := world.path("restored")).mkdir()
    (config := home / "kvorum.toml").write_text('dir = "data"')
    world.kvorum("restore", "--from", f"{store.url}/a folder", "--config", config, "--shards", 6, env=store.env).finish()
    assert requests.count(("GET", "shard-0.snapshot")) == 1, requests
    assert {path.name for path in home.iterdir()} == {"kvorum.toml", "data"}


def retries(world: World) -> None:
    """Throttled and stalled requests are retried, and retention needs no bulk deletion."""
    cluster = Kvorum(world, 1, shards=3)
    short_timeout = {"AWS_TIMEOUT": "3s", "AZURE_TIMEOUT": "3s"}
    running = []
    for scheme in ("s3", "az"):
        for method in ("PUT", "GET", "DELETE"):
            for faults, env in ([503, 429, 500], {}), ([STALL], short_timeout):
                store = ObjectStore(world, scheme)
                back_up(world, cluster, store).finish()
                store.fail_next(**{method: faults})
                old = folders(store)
                running.append((store, old, faults, back_up(world, cluster, store, **env)))
    for store, old, faults, backup in running:
        backup.finish()
        assert not faults and len(folders(store)) == 1 and folders(store) != old, backup.output()


def azure_credentials(world: World) -> None:
    """Each kind of credential authorizes writes, listings and deletions, and no error prints one."""
    cluster = Kvorum(world, 1)
    store = ObjectStore(world, "az")
    store.env |= {
        "AZURE_STORAGE_CONNECTION_STRING": "",
        "AZURE_STORAGE_ACCOUNT_NAME": "account",
        "AZURE_STORAGE_ENDPOINT": store.endpoint,
        "AZURE_AUTHORITY_HOST": store.endpoint,
        "IDENTITY_ENDPOINT": f"{store.endpoint}/managed/token",
        "AZURE_CLIENT_ID": "client",
        "AZURE_TENANT_ID": "tenant",
    }
    (token_file := world.path("token")).write_text("federated")
    for name, value, token_request in [
        ("AZURE_STORAGE_ACCOUNT_KEY", f"{SECRET}\n", ""),
        ("AZURE_STORAGE_SAS_TOKEN", f"?{SAS_TOKEN}", ""),
        ("AZURE_STORAGE_CONNECTION_STRING", f"BlobEndpoint={store.endpoint};SharedAccessSignature={SAS_TOKEN}", ""),
        ("AZURE_CLIENT_SECRET", SECRET, "client_secret="),
        ("AZURE_FEDERATED_TOKEN_FILE", str(token_file), "client_assertion=federated"),
        ("AZURE_CREDENTIAL_TYPE", "managed_identity", "/managed/token"),
    ]:
        store.token_requests.clear()
        back_up(world, cluster, store, **{name: value}).finish()
        assert len(folders(store)) == 1
        assert [token_request in request for request in store.token_requests] == [True] * bool(token_request)
        store.fail_next(PUT=[403], DELETE=[403])
        output = back_up(world, cluster, store, **{name: value}).finish("403", code=1)
        assert SECRET[:12] not in output, output
        store.fail_next()
