//! Payloads of RESTORE, and what must hold for any of them. The target `restore` of `fuzz/` uses this, too.

use kvorum_keyspace::{Budget, Keyspace, NullSink, Run, Settings, lookup};

/// A payload of these bytes, with an RDB version and a right CRC.
pub fn signed(body: &[u8], version: u16) -> Vec<u8> {
    let payload = [body, &version.to_le_bytes()].concat();
    [&payload[..], &crc64(&payload).to_le_bytes()].concat()
}

/// Computes the CRC bit by bit, unlike the crate.
fn crc64(bytes: &[u8]) -> u64 {
    const POLYNOMIAL: u64 = 0x95ac_9329_ac4b_c9b5;
    bytes.iter().fold(0, |crc, byte| {
        (0..8).fold(
            crc ^ u64::from(*byte),
            |crc, _| if crc & 1 == 1 { (crc >> 1) ^ POLYNOMIAL } else { crc >> 1 },
        )
    })
}

/// Commands that read and change a value of each type.
const USES: &[&str] = &[
    "DUMP k",
    "JSON.GET k $..*",
    "JSON.NUMINCRBY k $..* 1",
    "JSON.DEL k $..a",
    "BF.MADD k a b c",
    "CF.INSERT k ITEMS a a a",
    "CF.DEL k a",
    "CMS.INCRBY k a 9",
    "TOPK.INCRBY k a 9 b 2",
    "TOPK.LIST k",
    "TDIGEST.ADD k 1 2",
    "TDIGEST.QUANTILE k 0.1 0.9",
    "SORT k ALPHA",
    "HGETALL k",
    "HRANDFIELD k -3",
    "HSET k a b",
    "HPERSIST k FIELDS 1 c",
    "LINSERT k BEFORE a 1000",
    "RPOP k 2",
    "SADD k 5",
    "SPOP k 2",
    "ZINCRBY k 1 a",
    "ZPOPMAX k 2",
    "XINFO STREAM k FULL",
    "XREVRANGE k + -",
    "XADD k * a b",
    "XREADGROUP GROUP g d STREAMS k >",
    "XAUTOCLAIM k g d 0 0",
    "XDEL k 1-1",
    "XTRIM k MAXLEN 1",
    "TS.INFO k DEBUG",
    "TS.REVRANGE k - + COUNT 9 AGGREGATION twa,last 7 EMPTY",
    "TS.ADD k 25 1.5 ON_DUPLICATE SUM",
    "TS.INCRBY k 1",
    "TS.DEL k 30 +",
    "TS.MGET LATEST FILTER a=b",
    "DUMP k",
];

/// Restores these bytes, and uses the value if they are one.
///
/// # Panics
/// When a command does, or when a replica could not load the value from a snapshot.
pub fn check(body: &[u8]) {
    (1..=kvorum_keyspace::FEATURE_LEVEL).for_each(|level| check_at(level, body));
}

fn check_at(level: u16, body: &[u8]) {
    const NOW_MS: u64 = 1_700_000_000_000;
    let settings = || Settings { databases: 1, hash_seed: [7; 16] };
    let mut keyspace = Keyspace::new(settings());
    keyspace.set_level(level);
    let mut run = |args: &[&[u8]]| {
        let command = lookup(args[0]).and_then(|command| command.resolve(args).ok()).expect("a command");
        if !command.has_payload() {
            // The next layer of a corrupt filter may take hundreds of megabytes.
            keyspace.set_budget(Budget { room: keyspace.used_memory() + (1 << 20), ..Budget::NONE });
        }
        let outcome = match command.run {
            Run::Read(read) => read(&keyspace.reader(0, NOW_MS, NOW_MS), args, &mut NullSink),
            Run::Write(write) => write(&mut keyspace.writer(0, NOW_MS, 0), args, &mut NullSink),
            _ => unreachable!("only commands on data"),
        };
        if outcome.is_ok() {
            let snapshot = keyspace.dump();
            let loaded = Keyspace::restore(
                settings(),
                level,
                NOW_MS,
                kvorum_keyspace::Purpose::Load,
                &mut snapshot.as_slice(),
            );
            let loaded = loaded.unwrap_or_else(|error| panic!("after {}: {error}", command.name));
            assert!(loaded.dump() == snapshot && loaded.used_memory() == keyspace.used_memory());
        }
        outcome.is_ok()
    };
    if run(&[b"RESTORE", b"k", b"0", &signed(body, 10)]) {
        for line in USES {
            run(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        }
    }
}
