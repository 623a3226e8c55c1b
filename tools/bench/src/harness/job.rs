//! What applications do all day: sessions, an entity cache and counters.

use anyhow::Result;
use kvorum_testkit::loadgen::template::Arg::{self, Key, Text, Value};
use kvorum_testkit::loadgen::template::Template;

use super::workload::Subject;

/// One kind of request, and the clients that send it.
#[derive(Clone, Copy)]
pub(crate) struct Job {
    pub(crate) name: &'static str,
    pub(crate) connections: usize,
    /// Requests per pipeline.
    pub(crate) depth: usize,
    pub(crate) keys: u32,
    pub(crate) request: &'static [Arg],
    /// The request that creates each key that the job reads.
    pub(crate) preload: Option<&'static [Arg]>,
}

const SAVE: Arg = Text("redis.call('set', KEYS[1], ARGV[1]) redis.call('expire', KEYS[1], 1200) return 1");
const RENEW: Arg = Text("local v = redis.call('get', KEYS[1]) redis.call('expire', KEYS[1], 1200) return v");

const SAVE_2K: Job = Job {
    name: "save-2k",
    connections: 50,
    depth: 1,
    keys: 5000,
    request: &[Text("EVAL"), SAVE, Text("1"), Key("s"), Value(2000)],
    preload: None,
};
const SAVE_20K: Job = Job {
    name: "save-20k",
    keys: 1000,
    request: &[Text("EVAL"), SAVE, Text("1"), Key("t"), Value(20_000)],
    ..SAVE_2K
};
const FILL_CACHE: Job = Job {
    name: "fill-cache",
    connections: 4,
    depth: 32,
    keys: 10_000,
    request: &[Text("SET"), Key("c"), Value(1000), Text("EX"), Text("3600")],
    preload: None,
};
const READ_CACHE: Job = FILL_CACHE.then("read-cache", &[Text("GET"), Key("c")]);
const COUNT: Job = Job { name: "count", request: &[Text("INCR"), Key("n")], ..FILL_CACHE };

pub(crate) const JOBS: [Job; 9] = [
    SAVE_2K,
    SAVE_2K.then("renew-2k", &[Text("EVAL"), RENEW, Text("1"), Key("s")]),
    SAVE_20K,
    SAVE_20K.then("renew-20k", &[Text("EVAL"), RENEW, Text("1"), Key("t")]),
    FILL_CACHE,
    READ_CACHE,
    READ_CACHE.alone("read-cache-c1"),
    COUNT,
    COUNT.alone("count-c1"),
];

impl Job {
    /// A job that reads the keys of this one.
    const fn then(self, name: &'static str, request: &'static [Arg]) -> Job {
        Job { name, request, preload: Some(self.request), ..self }
    }

    /// The same requests from one client, which waits for each reply.
    const fn alone(self, name: &'static str) -> Job {
        Job { name, connections: 1, depth: 1, ..self }
    }

    /// Creates the keys that the job reads.
    pub(crate) async fn preload(&self, subject: &Subject) -> Result<()> {
        let Some(request) = self.preload else { return Ok(()) };
        subject.fill(Template::new(request), "", self.keys).await
    }

    /// The arguments that make redis-benchmark send the request.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let request = self.request.iter().map(|arg| match arg {
            Text(text) => (*text).to_owned(),
            Key(prefix) => format!("{prefix}__rand_int__"),
            Value(bytes) => "x".repeat(*bytes),
            other => unreachable!("no job has {other:?}"),
        });
        ["-r".to_owned(), self.keys.to_string()].into_iter().chain(request).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_reads_the_keys_that_its_preload_creates() {
        let key = |request: &'static [Arg]| request.iter().find(|arg| matches!(arg, Key(_))).unwrap();
        for job in JOBS {
            let reads = job.request.contains(&RENEW) || job.request[0] == Text("GET");
            assert_eq!(job.preload.map(key), reads.then(|| key(job.request)), "{}", job.name);
        }
        assert_eq!(READ_CACHE.arguments(), ["-r", "10000", "GET", "c__rand_int__"]);
    }
}
