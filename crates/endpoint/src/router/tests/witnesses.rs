//! Reads that the followers confirm.

use super::*;
use kvorum_cluster::{Ballot, Mandate, ReplicaId};

const BALLOT: Ballot = Ballot { group: 1, term: 1, leader: ReplicaId(1), election: 7 };
const WITNESS: ReplicaId = ReplicaId(2);

fn mandate() -> Mandate {
    Mandate { ballot: BALLOT, witnesses: vec![WITNESS], needed: 1 }
}

fn unconfirmed() -> Status {
    replies(":5\r\n", Provisos { mandate: Some(mandate()), ..Provisos::default() })
}

impl Leader {
    async fn question(&mut self) -> u64 {
        match Request::decode(&self.next().await).unwrap() {
            Request::AskVote(number) => number,
            other => panic!("unexpected {other:?}"),
        }
    }

    async fn read(&mut self, is_witnessed: bool) -> Tag {
        match Request::decode(&self.next().await).unwrap() {
            Request::Batch(batch) if batch.is_witnessed == is_witnessed => batch.tag,
            other => panic!("unexpected {other:?}"),
        }
    }
}

/// Returns the leader, and a witness that has answered once.
async fn with_witness(fixture: &mut Fixture) -> (Leader, Leader) {
    let place = LeaderView { server: ServerId(2), address: Address::new("follower", 7100) };
    fixture.change_view(|view| view.shards[0].replicas = vec![ReplicaView { id: WITNESS, place }]);
    let write = send(&fixture.router, "INCR k");
    let mut leader = fixture.open("0-99").await;
    leader.send(Response::Mandate(mandate())).await;
    leader.answer(integer(1)).await;
    write.await;
    let read = send(&fixture.router, "GET k");
    let tag = leader.read(false).await;
    leader.send(Response::Reply(tag, Status::Done(integer(1)))).await;
    read.await;
    let mut witness = fixture.accept().await;
    let question = witness.question().await;
    witness.send(Response::Vote(question, Some((WITNESS, BALLOT)))).await;
    settle().await;
    (leader, witness)
}

#[tokio::test(start_paused = true)]
async fn a_read_waits_for_an_answer_to_a_question_that_has_followed_it() {
    let mut fixture = Fixture::new();
    let (mut leader, mut witness) = with_witness(&mut fixture).await;
    let mut reads = Vec::new();
    for _ in 0..2 {
        let read = send(&fixture.router, "GET k");
        let question = witness.question().await;
        let tag = leader.read(true).await;
        leader.send(Response::Reply(tag, unconfirmed())).await;
        reads.push((read, question));
    }
    for (mut read, question) in reads {
        settle().await;
        assert!((&mut read).now_or_never().is_none());
        witness.send(Response::Vote(question, Some((WITNESS, BALLOT)))).await;
        assert!(matches!(read.await, (batch, Outcome::Replies(_)) if !batch.is_resent));
    }
}

#[tokio::test(start_paused = true)]
async fn the_leader_confirms_a_read_that_the_witness_does_not() {
    let wrong = [
        None,
        Some(None),
        Some(Some((ReplicaId(3), BALLOT))),
        Some(Some((WITNESS, Ballot { term: 2, ..BALLOT }))),
        Some(Some((WITNESS, Ballot { election: 8, ..BALLOT }))),
        Some(Some((WITNESS, Ballot { group: 2, ..BALLOT }))),
    ];
    for answer in wrong {
        let mut fixture = Fixture::new();
        let (mut leader, mut witness) = with_witness(&mut fixture).await;
        let read = send(&fixture.router, "GET k");
        let question = witness.question().await;
        if let Some(vote) = answer {
            witness.send(Response::Vote(question, vote)).await;
        }
        let tag = leader.read(true).await;
        leader.send(Response::Reply(tag, unconfirmed())).await;
        let tag = leader.read(false).await;
        leader.send(Response::Reply(tag, Status::Done(integer(6)))).await;
        assert_eq!(read.await.1, integer(6), "{answer:?}");
        let _next = send(&fixture.router, "GET k");
        leader.read(false).await;
    }
}
