//! The workloads for JSON and the probabilistic types.

use super::Run;
use super::client::{Argv, words};
use anyhow::Result;
use flate2::read::GzDecoder;
use kvorum_testkit::golden::Script;
use kvorum_testkit::os::binary::workspace;
use serde_json::Value;
use std::fs::{self, File};

pub(super) fn json(run: &mut Run) -> Result<()> {
    conversation(run, "json")?;
    pinned(run, "json")?;
    // Large arrays and objects have another representation, and so another accounted size.
    let members: Vec<String> = (0..3000).map(|n| format!(r#""m{n}":{n}"#)).collect();
    let elements: Vec<String> = (0..3000).map(|n| format!(r#"{{"n":{n}}}"#)).collect();
    run.clients.succeed(&[
        &format!(
            r#"JSON.SET large $ {{"object":{{{}}},"array":[{}]}}"#,
            members.join(","),
            elements.join(",")
        ),
        "JSON.NUMMULTBY large $.array[?(@.n>2990)].n 1.5",
        r#"JSON.MERGE large $.object {"m7":null,"new":[1]}"#,
        "JSON.ARRINSERT large $.array 1500 true",
        "COPY large copy",
        "JSON.ARRTRIM large $.array 10 20",
    ])?;
    run.save()?;
    run.clients.eval("return redis.call('json.del', 'copy', '$.array[5:2000]')", "0")?;
    run.clients.log_reads(&["JSON.DEBUG MEMORY large", "JSON.DEBUG MEMORY copy"])
}

pub(super) fn probabilistic(run: &mut Run) -> Result<()> {
    conversation(run, "probabilistic")?;
    pinned(run, "probabilistic")?;
    run.clients.configure("bf-initial-size", 20)?;
    run.clients.configure("cf-initial-size", 64)?;
    run.clients.succeed(&[
        "FLUSHALL",
        "CMS.INITBYDIM cms 50 3",
        "TOPK.RESERVE top 5",
        "TDIGEST.CREATE digest",
    ])?;
    // The filters grow and the digest compresses, also after a snapshot.
    for round in 0..2 {
        let items: Vec<String> = (0..700).map(|n| (1 + n * n % 997 + 500 * round).to_string()).collect();
        let items = items.join(" ");
        for write in [
            "BF.MADD bloom",
            "CF.INSERT cuckoo ITEMS",
            "CMS.INCRBY cms",
            "TOPK.ADD top",
            "TDIGEST.ADD digest",
        ] {
            run.clients.succeed(&[&format!("{write} {items}")])?;
        }
        run.clients.eval("return redis.call('topk.add', 'top', unpack(ARGV))", &format!("0 {items}"))?;
        run.save()?;
    }
    // The snapshot chunks of a Count-Min sketch with one counter, as the import of a backup sends them.
    let chunks = vec![[1_u64, 1, 7].map(u64::to_le_bytes).concat(), 7_u32.to_le_bytes().into()];
    run.clients.pipeline(&[[words("RPUSH imported"), chunks].concat()])?;
    run.clients.succeed(&["RESTORE-CHUNKS imported CMSk-TYPE"])
}

/// Sends the data commands of a recorded conversation with a Redis module.
pub(super) fn conversation(run: &mut Run, name: &str) -> Result<()> {
    let path = workspace().join(format!("crates/server/tests/in_process/modules/recordings/{name}.jsonl.gz"));
    for line in std::io::read_to_string(GzDecoder::new(File::open(path)?))?.lines() {
        let latin1: Vec<String> =
            serde_json::from_value(serde_json::from_str::<Value>(line)?["argv"].take())?;
        let argv: Argv = latin1.iter().map(|word| word.chars().map(|c| c as u8).collect()).collect();
        let commands = match kvorum_keyspace::lookup(&argv[0]) {
            None => continue,
            Some(command) if command.is_write() => vec![argv],
            // A read reaches the log only in a transaction with a write.
            Some(_) => vec![words("MULTI"), words("INCR reads"), argv, words("EXEC")],
        };
        run.clients.pipeline(&commands)?;
    }
    run.save()
}

fn pinned(run: &mut Run, name: &str) -> Result<()> {
    run.clients.line("FLUSHALL")?;
    let text = fs::read_to_string(workspace().join("tests/corpus/pinned").join(name))?;
    Script::parse(name, &text)?.play(&mut run.clients, false);
    Ok(())
}
