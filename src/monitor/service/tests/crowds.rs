//! Tests of a follower that has more calls to forward than the leader accepts at a time.

use super::*;
use okapifs_runtime::net::rpc::{CALL_BYTES_MIN, IN_FLIGHT_BYTES};

#[test]
fn a_release_does_not_queue_behind_the_calls_that_wait_for_it() {
    simulate(async || {
        let monitors = Monitors::start(2).await;
        let mut writer = monitors.client(1).await;
        let file = writer.create(b"file").await;
        let mut waiting = Vec::new();
        for _ in 0..2 {
            let reader = monitors.client(1).await;
            let question = reader.attr(file);
            for _ in 0..=IN_FLIGHT_BYTES / CALL_BYTES_MIN / 2 {
                waiting.push(reader.begin(&question));
            }
            // Once the ping is answered, the earlier calls on its connection are in flight.
            assert_eq!(reader.begin(&Request::Ping).await.unwrap(), ALIVE);
        }
        assert_eq!(writer.peer.recalled().await, [file]);
        writer.mutate(Op::Release { ino: file }).await.unwrap();
        for answer in waiting {
            let Response::Answers(answers, _) = answer.await.unwrap() else { panic!("no answer") };
            assert!(matches!(answers[..], [Ok(Answer::Attr(_))]));
        }
    });
}
