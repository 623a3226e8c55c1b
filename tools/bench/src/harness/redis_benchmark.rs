//! Load from redis-benchmark, for a number of requests or for a minimum duration. An error reply fails the run.

use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::process::Command;

use super::workload::Subject;

/// Shorter runs are dominated by connection setup, especially with TLS.
const MIN_RUN_SECONDS: f64 = 0.3;
const TIMEOUT: Duration = Duration::from_secs(600);

/// An invocation of redis-benchmark, without its server and request count.
pub(crate) struct RedisBenchmark<'a> {
    pub(crate) connections: usize,
    /// Requests per pipeline.
    pub(crate) depth: usize,
    /// Further options, which select exactly one test or end with a command.
    pub(crate) arguments: &'a [&'a str],
}

/// The result of one round.
pub(crate) struct Throughput {
    /// Requests per second.
    pub(crate) rate: f64,
    /// CPU time of all servers per request, in microseconds.
    pub(crate) server_us: f64,
}

impl RedisBenchmark<'_> {
    /// Warms up, and then measures for at least `seconds`.
    pub(crate) async fn measure(&self, subject: &Subject, seconds: f64) -> Result<Throughput> {
        let estimate = self.warm_up(subject).await?;
        let before = subject.cpu_time()?;
        let (requests, elapsed) =
            sustain(seconds, estimate, async |count| self.send(subject, count).await).await?;
        let cpu = subject.cpu_time()?.saturating_sub(before);
        Ok(Throughput {
            rate: requests as f64 / elapsed,
            server_us: cpu.as_secs_f64() * 1e6 / requests as f64,
        })
    }

    /// Returns an estimate of the requests per second.
    async fn warm_up(&self, subject: &Subject) -> Result<f64> {
        let mut requests = 100 * (self.connections * self.depth) as u64;
        loop {
            let elapsed = self.send(subject, requests).await?;
            if elapsed >= MIN_RUN_SECONDS {
                return Ok(requests as f64 / elapsed);
            }
            requests = (requests as f64 * (1.5 * MIN_RUN_SECONDS / elapsed).min(20.0)) as u64;
        }
    }

    /// Sends this many requests, and returns the seconds that they took.
    pub(crate) async fn send(&self, subject: &Subject, requests: u64) -> Result<f64> {
        let mut command = Command::new("redis-benchmark");
        command.args(["-h", &subject.addr.ip().to_string(), "-p", &subject.addr.port().to_string()]);
        command.args(["-c", &self.connections.to_string(), "-P", &self.depth.to_string()]);
        command.args(["-n", &requests.to_string(), "--csv"]).args(self.arguments);
        let output = tokio::time::timeout(TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output())
            .await
            .with_context(|| format!("redis-benchmark timed out on {}", subject.name))?
            .context("starting redis-benchmark")?;
        Ok(requests as f64 / rate_of(&output).with_context(|| subject.name.clone())?)
    }
}

/// The requests per second of a finished run. An error reply makes redis-benchmark exit with a failure.
fn rate_of(output: &Output) -> Result<f64> {
    let csv = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "redis-benchmark failed: {}", String::from_utf8_lossy(&output.stderr));
    parse_rate(&csv).with_context(|| format!("unexpected output of redis-benchmark: {csv}"))
}

/// Calls `send` until the runs add up to `seconds`, because redis-benchmark has no duration option. Returns the total
/// requests and seconds.
async fn sustain(seconds: f64, mut rate: f64, send: impl AsyncFn(u64) -> Result<f64>) -> Result<(u64, f64)> {
    let mut requests = 0;
    let mut elapsed = 0.0;
    while elapsed < seconds {
        // Each run opens new connections, so a margin keeps their number low.
        let count = (rate * (seconds - elapsed + MIN_RUN_SECONDS)).ceil() as u64;
        let took = send(count).await?;
        requests += count;
        elapsed += took;
        rate = rate.max(count as f64 / took.max(MIN_RUN_SECONDS));
    }
    Ok((requests, elapsed))
}

/// Six latencies follow the rate. Fields are counted from the end, because the command before it may contain commas.
fn parse_rate(csv: &str) -> Option<f64> {
    csv.lines().last()?.rsplit(',').nth(6)?.trim_matches('"').parse().ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::*;

    #[test]
    fn the_rate_follows_a_command_with_commas() {
        let header = r#""test","rps","avg","min","p50","p95","p99","max""#;
        let row = r#""EVAL f("a","b") 0","1250.50","1","2","3","4","5","6""#;
        assert_eq!(parse_rate(&format!("{header}\n{row}\n")), Some(1250.5));
        assert_eq!(parse_rate(header), None);
        assert_eq!(parse_rate(""), None);
    }

    #[tokio::test]
    async fn a_round_reaches_its_duration_despite_a_low_estimate() {
        for estimate in [10.0, 700.0, 1000.0] {
            let (requests, elapsed) =
                sustain(5.0, estimate, async |count| Ok(count as f64 / 1e3)).await.unwrap();
            assert!((5.0..5.5).contains(&elapsed), "{elapsed}");
            assert_eq!((requests as f64 / elapsed).round(), 1000.0);
        }
    }

    /// The `clients` suite checks that the real redis-benchmark exits like this.
    #[test]
    fn an_error_reply_fails_the_run() {
        let output = Output {
            status: ExitStatus::from_raw(1 << 8),
            stdout: b"SET,1000,1,2,3,4,5,6".into(),
            stderr: b"Error from server: ERR value is not an integer or out of range".into(),
        };
        let error = rate_of(&output).unwrap_err();
        assert!(error.to_string().contains("not an integer"), "{error}");
    }
}
