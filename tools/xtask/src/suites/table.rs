//! Every suite, with its stage, its budget in CPU seconds, the tools that it needs and the paths that it covers.
//!
//! Each feature has at least one end-to-end test in the gate. A new test of a suite runs there unless it is listed.

use super::Kind::{self, Concurrent, Exclusive, Quick, Rustdoc, Shipped, Simulation, Target};
use super::Stage::{self, Full, Gate, GateExcept, GateSmaller};
use super::Suite;
use crate::tools::Tool::{
    self, Arq, Browser, Docker, Firewall, Haproxy, Hiredis, Kubernetes, Openssl, Packaging, Promtool, Python,
    Rails, Redis, Redis6, Redis8, Root, Sidekiq,
};

/// Every suite covers these.
pub(super) const SHARED_PATHS: &str = "Cargo. rust-toolchain.toml .cargo/ tools/testkit/ tools/xtask/src/e2e_build.rs \
    tools/xtask/link-statically.sh tests/Cargo.toml tests/main.rs tests/e2e/mod.rs tests/compat/requirements.txt";

const DATA: &str = "crates/keyspace/ crates/script/ crates/json/ crates/probabilistic/ crates/value/";
const REPLICATION: &str = "crates/raft/ crates/node/ crates/cluster/ crates/proto/ crates/platform/";
const CLIENTS: &str = "crates/frontend/ crates/endpoint/ crates/resp/ crates/tls/";
const SERVER: &str =
    "crates/server/ crates/config/ crates/platform/ crates/node/src/admin/ crates/node/src/node/";
const MONITORING: &str = "crates/monitoring/ crates/node/src/health/ crates/frontend/src/stats/ \
    crates/frontend/src/serve/status/ \
    crates/node/src/memory/ crates/node/src/local/capacity.rs crates/node/src/membership/divergence/ \
    crates/node/src/membership/log_watcher.rs";
const BACKUP: &str = "crates/backup/ crates/node/src/admin/ crates/node/src/node/ crates/node/src/shard/copy.rs \
    crates/server/src/cli/backup.rs";
const PEERS: &str = "crates/raft/src/transport/ crates/node/src/peer/ crates/node/src/control/ \
    crates/node/src/membership/announce.rs";
const IMPORT: &str = "crates/transfer/ crates/progress/ tests/transfer/";
const MEMORY: &str = "crates/allocator/ crates/global-allocator/ crates/keyspace/ crates/value/ crates/cluster/ \
    crates/node/ crates/config/src/memory/ crates/frontend/src/limits/memory/";
const SIMULATOR: &str = "jepsen/ tests/sim/ tests/corpus/ tools/bugs/";
const PYTHON: &str = "tests/compat/redis_py tests/compat/waiting.py tests/compat/programs/";
const RUNBOOKS: &str =
    "docs/deploy/hosts.md docs/deploy/security.md docs/operate/certificates.md docs/recover/";

/// Suites of one kind start in this order, so the longest come first.
pub(super) const SUITES: &[Suite] = &[
    suite("quick", Quick, GateSmaller(650), 1100, &[], &[]),
    suite("peers", Target, Gate, 120, &[Redis, Redis8], &[DATA, CLIENTS, "crates/server/tests/"]),
    suite("protobuf", Target, Full, 100, &[], &["crates/proto/ tools/protobuf/"]),
    suite("rustdoc", Rustdoc, Full, 380, &[], &["crates/ jepsen/ tests/corpus/src/ tests/sim/src/ tools/"]),
    suite(
        "shipped",
        Shipped,
        Full,
        30,
        &[Redis, Python],
        &["crates/server/ tests/e2e/first_slice tests/e2e/readme_tour"],
    ),
    suite("simulation", Simulation, GateSmaller(450), 720, &[], &[DATA, REPLICATION, CLIENTS, SIMULATOR]),
    suite("bugs", Simulation, Full, 240, &[], &[DATA, REPLICATION, CLIENTS, SIMULATOR]),
    suite(
        "chart",
        Concurrent,
        Full,
        260,
        &[Root, Docker, Kubernetes, Openssl, Redis, Python],
        &[
            SERVER,
            "deploy/helm/ deploy/docker/Dockerfile tests/deploy/",
            "docs/operate/kubernetes.md docs/recover/kubernetes.md docs/upgrade/older.md",
            "tests/released/",
        ],
    ),
    suite(
        "compose",
        Concurrent,
        Full,
        200,
        &[Root, Docker, Firewall, Python],
        &[
            SERVER,
            PYTHON,
            ".env .gitignore deploy/docker/ deploy/package/licences/ tests/deploy/",
            "docs/deploy/docker.md docs/operate/compose.md docs/operate/standby.md docs/recover/compose.md",
            "tests/released/ tools/xtask/src/package/notices.rs",
        ],
    ),
    suite(
        "transfer",
        Concurrent,
        GateExcept(
            150,
            &[
                "a_backup_import_",
                "a_scan_survives",
                "an_export_follows",
                "imports_continue",
                "keys_of_commands",
                "lost_replies",
                "padded_compressed",
                "reading_a_nearly_full",
                "several_live_databases",
                "the_export_of_a_full",
                "with_sentinels_",
            ],
        ),
        280,
        &[Redis, Redis6, Redis8, Python],
        &[CLIENTS, IMPORT, BACKUP, DATA],
    ),
    suite(
        "endpoint",
        Concurrent,
        Gate,
        100,
        &[Redis, Redis8, Python],
        &[CLIENTS, REPLICATION, DATA, SERVER, PYTHON, "tests/e2e/reshard.rs tests/e2e/standalone.rs"],
    ),
    suite(
        "runbooks",
        Concurrent,
        Full,
        30,
        &[Root, Firewall, Packaging, Redis, Python, Openssl],
        &[SERVER, BACKUP, RUNBOOKS, "deploy/package/ tests/deploy/"],
    ),
    suite("released", Concurrent, Gate, 220, &[], &["crates/ tests/released/ tests/e2e/upgrade.rs"]),
    suite(
        "client_failover",
        Concurrent,
        Full,
        70,
        &[Root, Firewall, Redis, Python, Hiredis],
        &[CLIENTS, REPLICATION],
    ),
    suite(
        "chaos",
        Concurrent,
        GateExcept(10, &["broken_and_unfinished_runs"]),
        30,
        &[Docker, Redis, Python],
        &[".dockerignore deploy/docker/ jepsen/ tests/chaos/ tests/deploy/"],
    ),
    suite(
        "jepsen",
        Concurrent,
        GateExcept(
            80,
            &[
                "scenarios_with_much_data",
                "scenarios_that_need_root",
                "scenarios_of_long_pauses",
                "operator_commands",
                "across_shards",
            ],
        ),
        190,
        &[],
        &[SERVER, REPLICATION, CLIENTS, "jepsen/"],
    ),
    suite(
        "reshard",
        Concurrent,
        GateExcept(30, &["redis_cli_"]),
        80,
        &[Redis, Python],
        &[
            REPLICATION,
            CLIENTS,
            SERVER,
            DATA,
            "tests/e2e/backup.rs tests/compat/handover.rs tests/e2e/recover.rs",
        ],
    ),
    suite(
        "command_line",
        Concurrent,
        Gate,
        30,
        &[Python, Tool::Ps],
        &[SERVER, IMPORT, "tests/e2e/transfer.rs"],
    ),
    suite(
        "health",
        Concurrent,
        GateExcept(30, &["faults_", "a_lost_majority_pages"]),
        90,
        &[Redis, Promtool],
        &[SERVER, REPLICATION, MONITORING, "deploy/grafana/ deploy/prometheus/ docs/reference/alerts.md"],
    ),
    suite(
        "programs",
        Concurrent,
        GateExcept(
            70,
            &[
                "a_backlog_of",
                "a_plain_url",
                "celery_and_rq",
                "frameworks::pinned_arq",
                "frameworks::pinned_celery",
                "frameworks::pinned_channels",
                "frameworks::pinned_dramatiq",
                "frameworks::pinned_rq",
                "frameworks::pinned_sidekiq",
                "frameworks::sharded_arq",
                "frameworks::sharded_celery",
                "frameworks::sharded_channels",
                "frameworks::sharded_django",
                "frameworks::sharded_dramatiq",
                "frameworks::sharded_rq",
                "frameworks::sharded_sidekiq",
                "frameworks::across_shards_",
                "the_cache_of_rails",
            ],
        ),
        180,
        &[Python],
        &[SERVER, CLIENTS, DATA, PYTHON, "deploy/haproxy/ examples/ tests/e2e/reshard.rs"],
    ),
    suite(
        "scripts",
        Concurrent,
        GateExcept(30, &["scripts_hold_through"]),
        130,
        &[Redis, Redis8],
        &[DATA, CLIENTS, "tests/scripts/"],
    ),
    suite(
        "tls",
        Concurrent,
        GateExcept(30, &["common_certificate_forms"]),
        50,
        &[Redis, Python],
        &[SERVER, CLIENTS, PYTHON, PEERS, "tests/deploy/"],
    ),
    suite(
        "series",
        Concurrent,
        Gate,
        30,
        &[Redis, Python],
        &[DATA, PYTHON, "examples/campaigns/ tests/e2e/backup.rs tests/e2e/reshard.rs"],
    ),
    suite(
        "value_types",
        Concurrent,
        Gate,
        20,
        &[],
        &[
            "crates/ tests/e2e/backup.rs tests/e2e/console_keys.rs tests/e2e/console_keys/",
            "tests/e2e/point_in_time.rs tests/e2e/reshard.rs",
        ],
    ),
    suite("backup", Concurrent, Gate, 30, &[], &[DATA, BACKUP, REPLICATION, "tests/released/"]),
    suite("standalone", Concurrent, Gate, 20, &[], &[CLIENTS, SERVER]),
    suite(
        "upgrade",
        Concurrent,
        GateExcept(30, &["no_write_"]),
        120,
        &[],
        &[DATA, CLIENTS, REPLICATION, SERVER, BACKUP, "jepsen/ tests/e2e/backup.rs"],
    ),
    suite("log_archive", Concurrent, Gate, 30, &[], &[DATA, BACKUP, REPLICATION, "tests/e2e/backup.rs"]),
    suite("console", Concurrent, Gate, 20, &[Redis], &[MONITORING]),
    suite("survive", Concurrent, Gate, 20, &[], &[MEMORY, CLIENTS]),
    suite(
        "differential",
        Concurrent,
        GateExcept(20, &["random_commands_go_through", "random_conversations_go_through"]),
        80,
        &[Redis, Redis8],
        &[DATA, CLIENTS],
    ),
    suite("acl", Concurrent, Gate, 30, &[Redis, Redis8], &[CLIENTS, DATA]),
    suite("restore", Concurrent, Gate, 20, &[], &[DATA, REPLICATION, BACKUP, SERVER, "tests/e2e/backup.rs"]),
    suite("addresses", Concurrent, Gate, 20, &[], &[CLIENTS, REPLICATION, SERVER]),
    suite(
        "exactly_once",
        Concurrent,
        GateExcept(60, &["the_endpoint_hides_failovers_of_a_sharded", "a_multiplexer_at"]),
        700,
        &[],
        &[SERVER, CLIENTS, REPLICATION, "jepsen/"],
    ),
    suite("clients", Concurrent, Gate, 20, &[Redis, Python], &[CLIENTS, DATA, PYTHON]),
    suite("membership", Concurrent, Gate, 40, &[], &[REPLICATION, SERVER]),
    suite("handover", Concurrent, Full, 30, &[Python], &[CLIENTS, REPLICATION, PYTHON]),
    suite(
        "operate",
        Concurrent,
        Gate,
        70,
        &[Redis, Python, Openssl],
        &[REPLICATION, SERVER, MONITORING, CLIENTS, "tests/transfer/ tests/e2e/transfer.rs"],
    ),
    suite(
        "stalls",
        Concurrent,
        GateExcept(20, &["a_paused_proxy_", "the_only_server_"]),
        40,
        &[],
        &[CLIENTS, REPLICATION, "crates/monitoring/src/events/ tests/e2e/endpoint/mod.rs"],
    ),
    suite("partition", Concurrent, GateExcept(30, &["in_namespaces"]), 40, &[], &[REPLICATION]),
    suite(
        "sentinel",
        Concurrent,
        GateExcept(30, &["the_lead_moves_hundreds"]),
        30,
        &[Redis, Redis8, Python],
        &[CLIENTS, REPLICATION, PYTHON, "tests/handshakes/"],
    ),
    suite("recover_shard", Concurrent, Gate, 20, &[], &[REPLICATION, SERVER, BACKUP]),
    suite(
        "standby",
        Concurrent,
        GateSmaller(70),
        400,
        &[],
        &[DATA, REPLICATION, CLIENTS, SERVER, BACKUP, "crates/monitoring/"],
    ),
    suite(
        "sites",
        Concurrent,
        GateExcept(
            15,
            &["a_killed", "a_replica", "a_successor", "an_idle", "both_sites", "empty_", "the_runbook"],
        ),
        90,
        &[Python],
        &[SERVER, BACKUP, "docs/recover/sites.md tests/transfer/"],
    ),
    suite(
        "point_in_time",
        Concurrent,
        Gate,
        30,
        &[],
        &[DATA, BACKUP, REPLICATION, "tests/released/ tests/e2e/backup.rs"],
    ),
    suite("configuration", Concurrent, Gate, 20, &[], &[SERVER, CLIENTS]),
    suite("lua", Concurrent, Gate, 20, &[], &[DATA, REPLICATION, CLIENTS]),
    suite("first_slice", Concurrent, Gate, 20, &[Redis], &["crates/"]),
    suite("crash_loop", Concurrent, Gate, 20, &[], &[REPLICATION]),
    suite(
        "handshakes",
        Concurrent,
        Gate,
        20,
        &[Redis, Redis8, Python],
        &[CLIENTS, PYTHON, "tests/handshakes/"],
    ),
    suite("torn_and_flipped", Concurrent, Gate, 20, &[], &[REPLICATION]),
    suite("export", Concurrent, Gate, 10, &[Redis], &[DATA, CLIENTS]),
    suite("interfaces", Concurrent, Gate, 10, &[], &["crates/ tests/released/"]),
    suite("dev_command", Concurrent, Gate, 20, &[], &[SERVER]),
    suite("power_loss", Concurrent, Gate, 20, &[], &[REPLICATION]),
    suite("recover", Concurrent, Gate, 20, &[], &[REPLICATION, SERVER]),
    suite("queues", Concurrent, Gate, 20, &[], &[CLIENTS, REPLICATION, DATA]),
    suite("leader_kill", Concurrent, Gate, 10, &[], &[REPLICATION]),
    suite("shutdown", Concurrent, Gate, 10, &[], &[CLIENTS, REPLICATION, SERVER]),
    suite("metrics", Concurrent, Gate, 10, &[], &[MONITORING]),
    suite(
        "readme_tour",
        Concurrent,
        Gate,
        10,
        &[Redis, Python],
        &[SERVER, "README.md docs/start/getting-started.md"],
    ),
    suite("leak", Concurrent, Gate, 10, &[], &[CLIENTS]),
    suite(
        "full_disk",
        Concurrent,
        GateExcept(10, &["filled_by_their_own_data"]),
        30,
        &[Root],
        &[REPLICATION],
    ),
    suite(
        "defaults",
        Concurrent,
        Gate,
        30,
        &[Root, Python],
        &[
            SERVER,
            CLIENTS,
            MONITORING,
            PEERS,
            "crates/node/ deploy/package/ tests/deploy/ tests/e2e/upgrade.rs",
        ],
    ),
    suite("secure", Concurrent, Gate, 10, &[], &[CLIENTS, SERVER, MONITORING]),
    suite(
        "package",
        Concurrent,
        Full,
        70,
        &[Packaging],
        &[
            SERVER,
            "LICENSE deploy/package/ deploy/docker/ deploy/helm/kvorum/Chart.yaml",
            "docs/reference/settings.md tests/chaos/ tools/xtask/src/package/",
        ],
    ),
    suite("pgo", Concurrent, Full, 30, &[], &[DATA, "tools/xtask/src/pgo/"]),
    // Chromium aborts its requests when another suite adds or removes a network interface.
    suite(
        "browser",
        Exclusive,
        GateExcept(
            20,
            &[
                "a_chart_an_event",
                "an_old_shared_answer",
                "the_page_",
                "views::a_hundred",
                "views::migrations",
                "views::statistics",
            ],
        ),
        130,
        &[Browser],
        &[MONITORING, "tests/e2e/reshard.rs"],
    ),
    suite(
        "console_keys",
        Exclusive,
        GateExcept(30, &["pages::each_key_is_listed", "pages::the_first_page", "views::snippets"]),
        130,
        &[Browser, Redis, Python],
        &[DATA, CLIENTS, MONITORING, "tests/e2e/browser/"],
    ),
    suite(
        "cache",
        Exclusive,
        GateExcept(
            10,
            &[
                "three_times_the_limit",
                "the_shard_that_was_filled",
                "a_shard_that_runs_out",
                "hot_keys_outlive",
            ],
        ),
        130,
        &[],
        &[MEMORY],
    ),
    suite(
        "defrag",
        Exclusive,
        GateExcept(10, &["value_sizes_shift"]),
        130,
        &[],
        &[MEMORY, "tests/e2e/cache.rs tests/e2e/point_in_time.rs"],
    ),
    suite("capacity", Exclusive, Full, 130, &[Root], &[MEMORY, "jepsen/ tests/e2e/cache.rs"]),
    suite("catch_up", Exclusive, Gate, 50, &[], &[REPLICATION]),
    suite(
        "collections",
        Exclusive,
        GateExcept(10, &["a_large_restore", "long_commands"]),
        130,
        &[],
        &[DATA, REPLICATION],
    ),
    suite("burst", Exclusive, Full, 30, &[], &[CLIENTS]),
    suite("large_values", Exclusive, Full, 130, &[], &[MEMORY, CLIENTS, REPLICATION]),
];

/// Tests that need more than the rest of their suite, by the beginning of their names.
pub(super) const DEMANDING_TESTS: &[(&str, &[Tool])] = &[
    ("browser::the_page_names_each_fault", &[Root]),
    ("cache::three_times_the_limit", &[Root]),
    ("console_keys::a_remote_client", &[Root, Firewall]),
    ("defrag::value_sizes_shift", &[Root]),
    ("cache::a_changed_cgroup_limit", &[Root]),
    ("health::faults_that_need_root", &[Root, Firewall]),
    ("jepsen::scenarios_that_need_root", &[Root, Firewall]),
    ("partition::in_namespaces", &[Root, Firewall]),
    ("pgo::builds_apply", &[Tool::LlvmProfdata]),
    ("programs::a_plain_url", &[Haproxy]),
    ("programs::frameworks::pinned_arq", &[Arq]),
    ("programs::frameworks::pinned_sidekiq", &[Sidekiq]),
    ("programs::frameworks::sharded_arq", &[Arq]),
    ("programs::frameworks::sharded_sidekiq", &[Sidekiq]),
    ("programs::the_cache_of_rails", &[Rails]),
    ("tls::common_certificate_forms", &[Openssl]),
    ("compose::the_recipes_and_runbooks", &[Openssl]),
    ("released::a_full_disk_is_refused", &[Root]),
];

const fn suite(
    name: &'static str,
    kind: Kind,
    stage: Stage,
    budget_s: u64,
    tools: &'static [Tool],
    paths: &'static [&'static str],
) -> Suite {
    Suite { name, kind, stage, budget_s, tools, paths }
}
