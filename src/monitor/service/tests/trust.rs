//! Tests of joining machines, renewing certificates and enforcing client policies.

use super::locks::exclusive;
use super::*;
use crate::founding;
use okapifs_protocol::crypto::volume::MasterKey;
use okapifs_protocol::crypto::{Invited, NewKey, Token};
use okapifs_protocol::types::{
    ClientPolicy, LockMode, LockRequest, MonitorGrant, OpSeq, Operation, TokenGrant, TokenRole,
    VolumeId,
};
use okapifs_protocol::wire::trust::{self, Join, Joined, TokenRefusal};
use okapifs_runtime::net::credentials;
use okapifs_runtime::net::renewal::Renewal;

const MONTHS_S: i64 = 60 * 24 * 60 * 60;

fn months_ago() -> Timestamp {
    let now = now();
    Timestamp { seconds: now.seconds - MONTHS_S, ..now }
}

impl Cluster {
    fn token(&self, role: TokenRole) -> Token {
        Token::new(role, now(), self.authority.fingerprint().unwrap())
    }

    /// A member whose certificate has expired.
    fn expired(&self, role: Role, name: &str) -> Credentials {
        issue(&self.authority, role, name, months_ago())
    }
}

async fn administrate(
    cluster: &Cluster,
    at: &Running,
    request: trust::Request,
) -> Result<trust::Response, Refusal> {
    let peer = Peer::connect(cluster, at, Role::Client, "admin").await;
    match peer.call(&Request::Admin(admin::Request::Trust(request))).await {
        Response::Admin(admin::Response::Trust(answer)) => Ok(answer),
        Response::Refused(refusal) => Err(refusal),
        other => panic!("{other:?}"),
    }
}

async fn add(
    cluster: &Cluster,
    at: &Running,
    token: &Token,
    lifetime_s: u64,
    policy: ClientPolicy,
) {
    let grant =
        TokenGrant { role: token.role, name: None, policy, monitor: MonitorGrant::WhileFew };
    let request = trust::Request::AddToken { hash: token.hash(), lifetime_s, grant };
    let added = administrate(cluster, at, request).await.unwrap();
    assert!(matches!(added, trust::Response::TokenAdded { .. }));
}

async fn join(at: &Running, token: &Token, keys: &[NewKey]) -> Result<Joined, Refusal> {
    let invited = Invited::by(token.authority);
    let address = at.address.to_string();
    let connection = Connection::open_invited(&address, &invited, LONG).await.unwrap();
    let requests = keys.iter().map(|key| key.request().unwrap()).collect();
    let join = Join { secret: token.secret(), name: "Host.example".to_owned(), requests };
    match ask(connection, encode(&Request::Join(join))).await {
        Response::Joined(joined) => Ok(joined),
        Response::Refused(refusal) => Err(refusal),
        other => panic!("{other:?}"),
    }
}

async fn renew(at: &Running, credentials: &Credentials) -> Response {
    let renew = Request::RenewCertificate { request: credentials.request().unwrap() };
    Peer::connect_as(credentials, at).await.call(&renew).await
}

fn keys<const N: usize>() -> [NewKey; N] {
    std::array::from_fn(|_| NewKey::generate().unwrap())
}

fn credentials_of(joined: &Joined, number: usize, key: &NewKey) -> Credentials {
    let certificate = &joined.certificates[number];
    Credentials::from_pem(&joined.authority, certificate, &key.key_pem()).unwrap()
}

#[test]
fn a_node_joins_with_a_token_once() {
    simulate(async || {
        let (cluster, monitor) = Cluster::founded().started().await;
        let token = cluster.token(TokenRole::Node);
        add(&cluster, &monitor, &token, 60, ClientPolicy::default()).await;
        let (mine, theirs) = (keys::<3>(), keys::<3>());
        let (first, second) =
            tokio::join!(join(&monitor, &token, &mine), join(&monitor, &token, &theirs));
        let (joined, refused, keys) = match (first, second) {
            (Ok(joined), Err(refused)) => (joined, refused, mine),
            (Err(refused), Ok(joined)) => (joined, refused, theirs),
            both => panic!("{both:?}"),
        };
        assert!(matches!(refused, Refusal::Token(TokenRefusal::Used(_))), "{refused}");
        assert_eq!(joined.name, "Host");
        assert_eq!(joined.monitors, [monitor.address.to_string()]);
        let again = join(&monitor, &token, &keys).await.expect("the same machine asks again");
        assert_eq!(again.name, joined.name);

        let server = credentials_of(&joined, 1, &keys[1]);
        assert_eq!(
            (server.identity().role, &*server.identity().name),
            (Role::Server, "server-Host")
        );
        let server = Peer::connect_as(&server, &monitor).await;
        assert_eq!(server.call(&open_session()).await, Response::Refused(Refusal::Forbidden));
        let client = credentials_of(&joined, 2, &keys[2]);
        let client = Peer::connect_as(&client, &monitor).await;
        let opened = client.call(&open_session()).await;
        assert!(matches!(opened, Response::Session(_)), "{opened:?}");
        monitor.stop().await;
    });
}

#[test]
fn unusable_tokens_are_refused_with_a_reason() {
    simulate(async || {
        let (cluster, monitor) = Cluster::founded().started().await;
        let [expired, unknown] = [(); 2].map(|()| cluster.token(TokenRole::Client));
        let other = cluster.token(TokenRole::Node);
        add(&cluster, &monitor, &expired, 0, ClientPolicy::default()).await;
        add(&cluster, &monitor, &other, 60, ClientPolicy::default()).await;
        let refused = join(&monitor, &expired, &keys::<1>()).await.unwrap_err().to_string();
        assert!(refused.starts_with("this token expired at 20"), "{refused}");
        let refused = join(&monitor, &unknown, &keys::<1>()).await.unwrap_err();
        assert_eq!(refused, Refusal::Token(TokenRefusal::Unknown));
        let refused = join(&monitor, &other, &keys::<1>()).await.unwrap_err();
        assert_eq!(refused, Refusal::Token(TokenRefusal::OtherRole));
        monitor.stop().await;
    });
}

#[test]
fn a_guest_may_ask_for_nothing_else() {
    simulate(async || {
        let (cluster, monitor) = Cluster::founded().started().await;
        let invited = Invited::by(cluster.authority.fingerprint().unwrap());
        let address = monitor.address.to_string();
        let stranger = Connection::open_invited(&address, &invited, LONG).await.unwrap();
        let expired = cluster.expired(Role::Client, "late");
        let late = Peer::connect_as(&expired, &monitor).await;
        for request in [
            open_session(),
            Request::Admin(admin::Request::Placement),
            Request::SessionsOfNode { node: "node".to_owned() },
        ] {
            let answer = ask(stranger.clone(), encode(&request)).await;
            assert_eq!(answer, Response::Refused(Refusal::Forbidden), "{request:?}");
            assert_eq!(
                late.call(&request).await,
                Response::Refused(Refusal::Expired),
                "{request:?}"
            );
        }
        let request = Request::RenewCertificate { request: expired.request().unwrap() };
        let answer = ask(stranger, encode(&request)).await;
        assert_eq!(answer, Response::Refused(Refusal::Forbidden));
        monitor.stop().await;
    });
}

#[test]
fn a_cluster_that_was_off_for_months_starts() {
    simulate(async || {
        let cluster = Cluster::founded();
        cluster.start().await.stop().await;
        let monitor = cluster.start_as(cluster.expired(Role::Monitor, "m0")).await;
        let server = cluster.expired(Role::Server, "a");
        let answer = renew(&monitor, &server).await;
        let Response::Certificate(renewed) = answer else { panic!("{answer:?}") };
        server.replace(&renewed).unwrap();
        assert!(!server.validity().is_due(now()));

        // A certificate with the same name and another key.
        let other = cluster.expired(Role::Server, "a");
        assert_eq!(renew(&monitor, &other).await, Response::Refused(Refusal::Revoked));
        monitor.stop().await;
    });
}

#[test]
fn keys_are_lent_after_months_offline_but_future_keys_are_not() {
    simulate(async || {
        let (cluster, monitor) = Cluster::founded().started().await;
        let peer = Peer::connect(&cluster, &monitor, Role::Client, "admin").await;
        let ask = async |request| peer.call(&Request::Admin(request)).await;
        let Response::Admin(admin::Response::MasterKey(key)) = ask(admin::Request::MasterKey).await
        else {
            panic!("no key")
        };
        for request in [
            admin::Request::KeyIsSaved(key.clone()),
            admin::Request::Encrypt { directory: Ino::ROOT },
        ] {
            assert_eq!(ask(request).await, Response::Admin(admin::Response::Done));
        }
        monitor.stop().await;

        let monitor = cluster.start_as(cluster.expired(Role::Monitor, "m0")).await;
        let (client, volume) = (Client::open(&cluster, &monitor).await, VolumeId::ROOT);
        let Ok(Answer::Key(lent)) = client.ask(Query::Key { volume, birth: None }).await else {
            panic!("not lent")
        };
        assert_eq!(lent.contents, MasterKey(key).of_contents(lent.id));
        let birth = Some(OpSeq(lent.id.birth.0 + 1));
        assert_eq!(client.ask(Query::Key { volume, birth }).await, Err(Errno::NotFound));
        monitor.stop().await;
    });
}

#[test]
fn one_process_renews_a_certificate_file_and_others_reload_it() {
    simulate(async || {
        let (cluster, monitor) = Cluster::founded().started().await;
        let dir = cluster.hosts[0].dir.join("member");
        let issued = cluster.authority.issue(Role::Server, "a", months_ago()).unwrap();
        credentials::save(&dir, cluster.authority.cert_pem(), &issued).unwrap();
        let (first, second) = (credentials::load(&dir).unwrap(), credentials::load(&dir).unwrap());
        let nobody = cluster.hosts[1].address(1);
        let monitors = |address: SocketAddr| vec![address.to_string()];
        let alone = Renewal::new(first.clone(), dir.clone(), monitors(nobody));
        alone.at_start().await.expect_err("it has expired, and nobody is there");

        let at = vec![nobody.to_string(), monitor.address.to_string()];
        Renewal::new(first.clone(), dir.clone(), at).at_start().await.expect("renewed");
        assert!(!first.validity().is_due(now()));
        let found = credentials::load(&dir).expect("the new one goes with the old key");
        assert_eq!(found.validity(), first.validity());
        assert_eq!(found.key_hash(), second.key_hash());
        Renewal::new(second.clone(), dir, monitors(nobody)).at_start().await.expect("taken over");
        assert_eq!(second.validity(), first.validity());
        monitor.stop().await;
    });
}

#[test]
fn a_valid_certificate_stays_in_use_while_renewal_fails() {
    simulate(async || {
        let cluster = Cluster::new();
        let now = now();
        let weeks_ago = Timestamp { seconds: now.seconds - 20 * 24 * 60 * 60, ..now };
        let issued = cluster.authority.issue(Role::Server, "a", weeks_ago).unwrap();
        let dir = cluster.hosts[0].dir.join("member");
        credentials::save(&dir, cluster.authority.cert_pem(), &issued).unwrap();
        let ours = credentials::load(&dir).unwrap();
        assert!(ours.validity().is_due(now));
        let nobody = cluster.hosts[1].address(1);
        Renewal::new(ours, dir, vec![nobody.to_string()]).at_start().await.expect("put off");
    });
}

#[test]
fn client_policies_are_enforced() {
    simulate(async || {
        let (cluster, monitor) = Cluster::founded().started().await;
        let mut owner = Client::open(&cluster, &monitor).await;
        let outside = owner.create(b"outside").await;
        let token = cluster.token(TokenRole::Client);
        let policy = ClientPolicy { admin: false, ..ClientPolicy::default() };
        add(&cluster, &monitor, &token, 60, policy.clone()).await;
        let keys = keys::<1>();
        let joined = join(&monitor, &token, &keys).await.unwrap();
        let credentials = credentials_of(&joined, 0, &keys[0]);
        let mut guest = Client::open_as(&credentials, &monitor).await;

        let command = Request::Admin(admin::Request::Trust(trust::Request::Tokens));
        assert_eq!(guest.peer.call(&command).await, Response::Refused(Refusal::Forbidden));
        let name = "m0".to_owned();
        let command = Request::Admin(admin::Request::RemoveMonitor { name, once_replaced: true });
        assert_eq!(guest.peer.call(&command).await, Response::Refused(Refusal::Forbidden));
        let mine = guest.create(b"mine").await;
        servers(&cluster, &monitor).await;
        let tickets = guest.tickets().await;
        assert!(tickets.iter().any(|signed| signed.ticket.operation == Operation::Write));

        let set = |policy| trust::Request::SetClient { name: joined.name.clone(), policy };
        let attach = Attach { session: guest.session, pins: Vec::new(), more: false };
        let attach = Request::Attach(attach);
        let read_only = ClientPolicy { read_only: true, ..policy.clone() };
        administrate(&cluster, &monitor, set(read_only)).await.unwrap();
        assert_eq!(
            guest.peer.call(&guest.attr(mine)).await,
            Response::Refused(Refusal::NotAttached)
        );
        let again = guest.peer.call(&attach).await;
        assert!(matches!(again, Response::Session(_)), "{again:?}");
        let ino = Ino(guest.inodes.next().unwrap());
        let refused = guest.mutate(create(ino, Ino::ROOT, b"more")).await;
        assert_eq!(refused, Err(Errno::ReadOnly));
        let mut lock = async |mode| guest.lock(LockRequest { mode, ..exclusive(mine, 1) }).await;
        assert_eq!(lock(Some(LockMode::Exclusive)).await, Err(Errno::ReadOnly));
        lock(Some(LockMode::Shared)).await.expect("that keeps no reader away");
        lock(None).await.unwrap();
        guest.mutate(Op::Release { ino: mine }).await.expect("what it holds it may give back");
        guest.ask(Query::Attr { ino: mine }).await.expect("it may read");
        let tickets = guest.tickets().await;
        assert!(!tickets.is_empty());
        assert!(
            tickets.iter().all(|signed| signed.ticket.operation == Operation::Read),
            "{tickets:?}"
        );

        let below = ClientPolicy { subtree: b"mine".to_vec(), ..policy };
        administrate(&cluster, &monitor, set(below)).await.unwrap();
        let again = guest.peer.call(&attach).await;
        assert!(matches!(again, Response::Session(_)), "{again:?}");
        let lookup = |name: &[u8]| Query::Lookup { parent: Ino::ROOT, name: name.to_vec() };
        guest.ask(lookup(b"mine")).await.expect("the way there");
        guest.ask(Query::Attr { ino: mine }).await.expect("what is there");
        for hidden in [
            lookup(b"outside"),
            Query::Attr { ino: outside },
            Query::Key { volume: VolumeId::of(outside), birth: None },
        ] {
            assert_eq!(guest.ask(hidden.clone()).await, Err(Errno::AccessDenied), "{hidden:?}");
        }
        let refused = guest.mutate(create(ino, Ino::ROOT, b"more")).await;
        assert_eq!(refused, Err(Errno::AccessDenied));
        let refused = guest.mutate(Op::Hold { dir: mine }).await;
        assert_eq!(refused, Err(Errno::AccessDenied), "not even what is its own");
        let paths = Request::Admin(admin::Request::Paths(vec![outside]));
        assert_eq!(guest.peer.call(&paths).await, Response::Refused(Refusal::Forbidden));
        let placement = guest.peer.call(&Request::Admin(admin::Request::Placement)).await;
        assert!(matches!(placement, Response::Admin(_)), "{placement:?}");

        let revoke = |name: &str| trust::Request::RevokeClient { name: name.to_owned() };
        let clients = administrate(&cluster, &monitor, trust::Request::Clients).await.unwrap();
        let trust::Response::Clients(clients) = clients else { panic!("{clients:?}") };
        let mut administrators = clients.iter().filter(|client| client.policy.admin);
        let (first, None) = (administrators.next().unwrap(), administrators.next()) else {
            panic!("{clients:?}")
        };
        let refused = administrate(&cluster, &monitor, revoke(&first.name)).await.unwrap_err();
        assert!(refused.to_string().contains("the only client that may administer"), "{refused}");
        let policy = ClientPolicy { admin: false, ..first.policy.clone() };
        let name = first.name.clone();
        let set = trust::Request::SetClient { name, policy };
        administrate(&cluster, &monitor, set).await.unwrap_err();
        administrate(&cluster, &monitor, revoke(&joined.name)).await.unwrap();
        let query = guest.attr(mine);
        assert_eq!(guest.peer.call(&query).await, Response::Refused(Refusal::SessionClosed));
        let again = Peer::connect_as(&credentials, &monitor).await;
        assert_eq!(again.call(&open_session()).await, Response::Refused(Refusal::Revoked));
        assert_eq!(renew(&monitor, &credentials).await, Response::Refused(Refusal::Revoked));
        monitor.stop().await;
    });
}

#[test]
fn a_follower_forwards_the_calls_of_guests() {
    simulate(async || {
        let Monitors { cluster, running } = Monitors::of(Cluster::founded(), 2).await;
        let other = &running[1];
        let token = cluster.token(TokenRole::Client);
        let policy = ClientPolicy { read_only: true, admin: false, ..ClientPolicy::default() };
        add(&cluster, other, &token, 60, policy).await;
        let keys = keys::<1>();
        let joined = join(other, &token, &keys).await.expect("joined");
        let mut client = Client::open_as(&credentials_of(&joined, 0, &keys[0]), other).await;
        let ino = Ino(client.inodes.next().unwrap());
        assert_eq!(client.mutate(create(ino, Ino::ROOT, b"file")).await, Err(Errno::ReadOnly));
        let command = Request::Admin(admin::Request::Trust(trust::Request::Tokens));
        assert_eq!(client.peer.call(&command).await, Response::Refused(Refusal::Forbidden));

        let agent = cluster.expired(Role::Agent, "node");
        let answer = renew(other, &agent).await;
        let Response::Certificate(renewed) = answer else { panic!("{answer:?}") };
        agent.replace(&renewed).unwrap();
        let answer = renew(other, &agent).await;
        assert!(matches!(answer, Response::Certificate(_)), "valid now: {answer:?}");
        let namesake = cluster.expired(Role::Agent, "node");
        assert_eq!(renew(other, &namesake).await, Response::Refused(Refusal::Revoked));

        let open = open_session();
        let late = Peer::connect_as(&cluster.expired(Role::Client, "late"), other).await;
        assert_eq!(late.call(&open).await, Response::Refused(Refusal::Expired));
        let invited = Invited::by(cluster.authority.fingerprint().unwrap());
        let stranger = Connection::open_invited(&other.address.to_string(), &invited, LONG).await;
        let answer = ask(stranger.unwrap(), encode(&open)).await;
        assert_eq!(answer, Response::Refused(Refusal::Forbidden));

        running[0].stop().await;
        assert_eq!(renew(other, &namesake).await, NO_LEADER);
    });
}

#[test]
fn a_token_made_while_the_clock_was_ahead_is_refused() {
    simulate(async || {
        let cluster = Cluster::founded();
        let token = cluster.token(TokenRole::Client);
        let (policy, monitor) = (ClientPolicy::default(), MonitorGrant::Never);
        let grant = TokenGrant { role: token.role, name: None, policy, monitor };
        let expires = Timestamp { seconds: now().seconds + MONTHS_S, nanos: 0 };
        let mut first = founding::find(&cluster.hosts[0].dir).unwrap().unwrap();
        first.token = Some((token.hash(), grant, expires));
        founding::leave(&cluster.hosts[0].dir, &first).unwrap();
        let monitor = cluster.start().await;
        let refusal = join(&monitor, &token, &keys::<1>()).await.unwrap_err();
        assert!(refusal.to_string().contains("check their clock"), "{refusal}");
        monitor.stop().await;
    });
}
