//! Tests the request with which a mount of the previous release sends a rename behind its commit.

use super::*;
use okapifs_protocol::wire::mutations::{LastPiece, Rename, RenameMode};

#[test]
fn a_late_rename_is_applied_only_if_the_file_has_its_piece() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let servers = servers(&cluster, &monitor).await;
        let mut client = Client::open(&cluster, &monitor).await;
        let (file, stripe) = (client.create(b"new").await, StripeId(client.stripes.start));
        for is_committed in [false, true] {
            if is_committed {
                client.mutate(commit(&servers, stripe, file)).await.unwrap();
            }
            let (name, new_name, mode) = (b"new".to_vec(), b"old".to_vec(), RenameMode::Replace);
            let rename = Rename { parent: Ino::ROOT, name, new_parent: Ino::ROOT, new_name, mode };
            let request = client.request(vec![Op::Rename(rename)]);
            let Request::Mutate { session, mutations } = request else { panic!("{request:?}") };
            let piece = LastPiece { stripe, offset: 0 };
            let answer =
                client.peer.call(&Request::RenameAfter { session, mutations, piece }).await;
            let Response::Mutated(replies, _) = answer else { panic!("{answer:?}") };
            assert_eq!(replies[0].as_ref().err(), (!is_committed).then_some(&Errno::Busy));
        }
        monitor.stop().await;
    });
}
