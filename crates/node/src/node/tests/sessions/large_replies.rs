//! Large replies survive a failover whatever shares their batch, and the log refers to those that scripts read.

use super::*;
use kvorum_resp::reply_ends;

const READ_SCRIPT: &str = "EVAL redis.call('INCR','n')return(redis.call('GET','v')) 0";
const LOST: &str = "-UNKNOWN the command has run, but its reply was too large to survive a failover";

/// Each reply as text, or as its size in units of 100 kB.
fn outline(encoded: &[u8]) -> String {
    let mut start = 0;
    let describe = |end: usize| match &encoded[std::mem::replace(&mut start, end)..end] {
        short if short.len() < 100 => text(short),
        long => format!("[{}]", long.len() / 100_000),
    };
    reply_ends(encoded).map(describe).collect::<Vec<_>>().join(" ")
}

fn outlines(verdicts: &[BatchVerdict]) -> Vec<String> {
    let describe = |verdict: &BatchVerdict| match verdict {
        BatchVerdict::Replies(replies) => outline(&replies.encoded),
        other => format!("{other:?}"),
    };
    verdicts.iter().map(describe).collect()
}

async fn replies(link: &mut Link, lines: &[&str]) -> Vec<u8> {
    link.run(lines).await.contents().unwrap().encoded.to_vec()
}

/// How often a text is on the disk of a server.
fn copies_on_disk(town: &Town, text: &str) -> usize {
    let disk = &town.machines[&1].disk;
    let mut copies = 0;
    for path in disk.paths() {
        disk.update(&path, |bytes| copies += String::from_utf8_lossy(bytes).matches(text).count());
    }
    copies
}

#[tokio::test(start_paused = true)]
async fn a_batch_ends_once_its_replies_are_large() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    town.run(&["SETRANGE v 400000 x"]).await;
    let mut link = Link::open(&town).await;
    let (get, renew) = ("GET v", "GETEX v EX 1000");
    let computed = "EVAL redis.call('INCR','n')return(string.rep('y',6e5)) 0";
    // The commands, their replies, and the replies that are recovered.
    let cases: [(&[&str], &str, &str); 9] = [
        (&["INCR n", get, get, get, "INCR n"], ":1 [4] [4] [4]", ":1"),
        (&[get, get, get, "INCR n"], "[4] [4] [4]", "NotRun"),
        (&[renew, get, renew, "INCR n"], "[4] [4] [4]", "[4] [4] [4]"),
        (&["INCR n & GET v & GET v & GET v", "INCR n"], "[12]", "[12]"),
        (&[READ_SCRIPT; 40], "[4] [4] [4]", "[4] [4] [4]"),
        (&[computed, computed, computed], "[6] [6]", "[6] [6]"),
        (&[INCR_SCRIPT, get, renew, get, INCR_SCRIPT], ":8 [4] [4] [4]", ":8 [4] [4]"),
        (&[get, get, get, INCR_SCRIPT], "[4] [4] [4]", "NotRun"),
        (&[get, get, "INCR n"], "[4] [4] :9", "[4] [4] :9"),
    ];
    for (lines, answered, _) in cases {
        assert_eq!(outline(&replies(&mut link, lines).await), answered, "{lines:?}");
    }
    for verdicts in link.ask_twice(&mut town).await {
        assert_eq!(outlines(&verdicts), cases.map(|(.., recovered)| recovered));
    }
}

#[tokio::test(start_paused = true)]
async fn the_neighbours_of_a_shortened_batch_get_their_own_replies() {
    let town = Town::new(Durability::QuorumFsync).await;
    town.run(&["SETRANGE v 600000 x"]).await;
    for (n, write) in [(0, "INCR n"), (3, INCR_SCRIPT)] {
        let mut link = Link::open(&town).await;
        let batches: [&[&str]; 4] = [
            &[write, "STRLEN v"],
            &["GET v", "GET v", write],
            &["GET n", write, "GET v", "GET v", write, "GET n"],
            &["GET n", write, "GET n"],
        ];
        let shard = link.shard.clone();
        let submitted = batches.map(|lines| shard.submit(link.batch(lines), client()));
        let answers = futures::future::join_all(submitted).await;
        let outline = |out: Result<Box<dyn ReplySink>, _>| outline(out.unwrap().contents().unwrap().encoded);
        let [a, b, c] = [n + 1, n + 2, n + 3];
        assert_eq!(
            answers.into_iter().map(outline).collect::<Vec<_>>(),
            [
                format!(":{a} :600001"),
                "[6] [6]".into(),
                format!("$1 {a} :{b} [6] [6]"),
                format!("$1 {b} :{c} $1 {c}")
            ]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_oversized_reply_is_lost() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    town.run(&["SETRANGE v 22000000 x", "SETRANGE w 17000000 x", "SETRANGE fits 16000000 x"]).await;
    let mut link = Link::open(&town).await;
    let (read_only, reading) =
        ("EVAL_RO return(redis.call('GET','v')) 0", "EVAL return(redis.call('GET','v')) 0");
    for read in ["GET v", read_only, reading] {
        assert_eq!(
            outline(&replies(&mut link, &["INCR m", read, "INCR m"]).await).split_once(' ').unwrap().1,
            "[220]"
        );
    }
    assert_eq!(outline(&replies(&mut link, &[read_only, "INCR m"]).await), "[220]");
    link.run(&["INCR n"]).await;
    link.run(&["INCR n & PUBLISH a 1", READ_SCRIPT, "INCR n"]).await;
    link.run(&["INCR n", "GETDEL v", "INCR n"]).await;
    link.run(&["INCR n", "GETDEL w"]).await;
    link.run(&["INCR n", "GETDEL fits", "INCR n"]).await;
    for verdicts in link.ask_twice(&mut town).await {
        let expected = [
            ":1",
            ":2",
            ":3",
            "NotRun",
            ":1",
            &format!("*2 :2 :0 {LOST}"),
            &format!(":4 {LOST}"),
            &format!(":5 {LOST}"),
            ":6 [160]",
        ];
        assert_eq!(outlines(&verdicts), expected);
        assert!(matches!(&verdicts[5], BatchVerdict::Replies(replies) if replies.publications.len() == 1));
    }
}

#[tokio::test(start_paused = true)]
async fn the_log_refers_to_what_a_script_reads() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    let fields: String = (0..300).map(|n| format!(" field{n} value{n}:{}", "v".repeat(n % 50))).collect();
    let scores: String = (0..200).map(|n| format!(" {n}.5 member{n}:")).collect();
    let strings = ["a", "b", "c", "d"].map(|key| format!("SET {key} string-{key}:{}", key.repeat(200)));
    town.run(&[&format!("HSET h{fields}"), &format!("ZADD z{scores}"), "ZADD few 1 one 2 two 3 three"]).await;
    for n in 1..=20 {
        town.run(&[&format!("XADD x {n}-0 f entry{n}:")]).await;
    }
    town.run(&strings.each_ref().map(String::as_str)).await;
    // The followers load the values from a snapshot, so nothing depends on how they were built.
    sleep(Duration::from_secs(1)).await;
    for server in 1..=3 {
        town.shard(server).unwrap().snapshot().await.unwrap();
    }
    let leader = town.leader(&[1, 2, 3]).await;
    for server in (1..=3).filter(|server| *server != leader) {
        town.kill(server);
        town.start(server).await;
    }
    let markers = ["value149:", "member150:", "entry10:", "string-a:", "string-b:", "string-c:", "string-d:"];
    let before = markers.map(|marker| copies_on_disk(&town, marker));

    let mut link = Link::open(&town).await;
    let script = |body: &str| format!("EVAL local\tc=redis.call;{} 0", body.replace(' ', "\t"));
    let batches = [
        vec![script("c('SET','lock',1) return {'1',c('HGETALL','h'),c('EXPIRE','h',100)}")],
        vec![script(
            "local a=c('GET','a') c('APPEND','a','!') local b=c('GET','a') c('DEL','a') return {b,a,b}",
        )],
        vec![
            script("c('INCR','n') return c('GET','b')"),
            "SET b other".into(),
            script("return c('GETDEL','c')"),
        ],
        vec![script("c('INCR','n') redis.setresp(3) return c('ZRANGE','z',0,-1)")],
        vec![script("c('INCR','n') return c('ZRANGE','z',0,-1,'WITHSCORES')")],
        vec![script("return c('GET','d')").replace("EVAL", "EVAL_RO"), "DEL d".into()],
        vec![
            script("local t=c('HGETALL','h') c('PUBLISH','a','1') t[7]='x' c('DEL','h') return t")
                + " & INCR n",
        ],
        vec![script("c('INCR','n') return c('ZRANDMEMBER','few',-30)")],
        vec![script("c('INCR','n') return c('XRANGE','x','-','+')")],
    ];
    let mut answered = Vec::new();
    for lines in &batches {
        answered.push(replies(&mut link, &lines.iter().map(String::as_str).collect::<Vec<_>>()).await);
        assert!(answered.last().is_some_and(|reply| reply.len() > 200), "{lines:?}");
    }
    sleep(Duration::from_secs(1)).await;
    assert_eq!(markers.map(|marker| copies_on_disk(&town, marker)), before);
    let recovered = link.ask_twice(&mut town).await;
    town.restart_all().await;
    for verdicts in recovered.into_iter().chain([link.ask(&town).await]) {
        assert_eq!(texts(&verdicts), answered.iter().map(|reply| text(reply)).collect::<Vec<_>>());
        assert!(matches!(&verdicts[6], BatchVerdict::Replies(replies) if replies.publications.len() == 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_page_view_logs_the_same_for_every_session_size() {
    let town = Town::new(Durability::QuorumFsync).await;
    let mut link = Link::open(&town).await;
    let view =
        "EVAL redis.call('EXPIRE',KEYS[1],100)return{ARGV[1],redis.call('HGETALL',KEYS[1]),false} 1 h lock";
    let written_bytes = || {
        let disk = &town.machines[&1].disk;
        let mut written = 0;
        for path in disk.paths() {
            disk.update(&path, |bytes| written += bytes.iter().filter(|byte| **byte != 0).count());
        }
        written
    };
    let mut logged = Vec::new();
    for fields in [20, 2000] {
        let fields: String = (0..fields).map(|n| format!(" field{n} {n:090}")).collect();
        link.run(&[&format!("HSET h{fields}"), view]).await;
        sleep(Duration::from_millis(100)).await;
        let before = written_bytes();
        for _ in 0..10 {
            assert!(replies(&mut link, &[view]).await.len() > fields.len());
        }
        sleep(Duration::from_millis(100)).await;
        logged.push(written_bytes() - before);
    }
    assert!(logged[0] > 0 && logged[1] <= logged[0] * 5 / 4 && logged[1] < 10 * 500, "{logged:?}");
}
