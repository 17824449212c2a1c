//! The HTTP server, and the checks that every request must pass.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::time::MissedTickBehavior;
use tower_http::csrf::CsrfLayer;

use super::app::{App, Shared};
use super::failure::Failure;
use super::machine::ThisMachine;
use super::params::encode;
use super::peer::Peer;
use super::sessions::secret;
use super::{
    archive, assets, changes, cluster, download, listing, long_changes, restoring, traffic, upload,
};
use okapifs_runtime::clock::{Clock, SleeplessClock};

/// The server takes the first free port in this range, or any port if all are in use.
const PORTS: Range<u16> = 7080..7100;
/// The accepted host names. Any port is allowed, because `ssh -L` may forward from a different one.
const OWN_NAMES: [&str; 3] = ["127.0.0.1", "localhost", "[::1]"];

/// Added to every response that does not set the same header itself.
const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-frame-options", "DENY"),
    // With `no-referrer` our own changes would come from the origin `null`.
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

pub struct Server {
    app: Arc<App>,
    listener: TcpListener,
    address: SocketAddr,
}

impl Server {
    pub async fn bind(host: ThisMachine) -> io::Result<Self> {
        let mut ports = PORTS;
        let listener = loop {
            let port = ports.next().unwrap_or(0);
            match TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await {
                Err(error) if error.kind() == ErrorKind::AddrInUse && port != 0 => {}
                bound => break bound?,
            }
        };
        // Connections inherit this option. Without it, a response's body may lag 40 ms behind its
        // headers.
        rustix::net::sockopt::set_tcp_nodelay(&listener, true)?;
        let app = Arc::new(App::new(Arc::new(host)));
        Ok(Self { app, address: listener.local_addr()?, listener })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a function that creates a login link for a user. The code is in the URL's fragment,
    /// which browsers never send.
    pub fn links(&self) -> impl Fn(u32) -> String + Clone + Send + use<> {
        let (app, address) = (Arc::clone(&self.app), self.address);
        move |owner| {
            let code = secret();
            app.sessions.lock().add_link(&code, owner, SleeplessClock.monotonic());
            format!("http://{address}/#{code}")
        }
    }

    /// Serves for as long as it is polled.
    pub async fn run(self) -> io::Result<()> {
        let service = routes(&self.app).into_make_service_with_connect_info::<Peer>();
        tokio::select! {
            ended = axum::serve(self.listener, service) => ended,
            () = count_traffic(&self.app) => Ok(()),
        }
    }
}

async fn count_traffic(app: &App) {
    let mut steps = tokio::time::interval(traffic::STEP);
    steps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        steps.tick().await;
        let totals = app.host.moved().await;
        app.traffic.lock().add(totals);
    }
}

fn routes(app: &Arc<App>) -> Router {
    let api = Router::new()
        .route("/about", get(about))
        .route("/status", get(cluster::status))
        .route("/volumes", get(cluster::volumes))
        .route("/quotas", get(cluster::quotas))
        .route("/events", get(cluster::events))
        .route("/who", get(cluster::who))
        .route("/top", get(cluster::top))
        .route("/traffic", get(cluster::traffic))
        .route("/losses", get(cluster::losses))
        .route("/server", post(cluster::set_duty))
        .route("/dir", get(listing::dir).post(changes::make_dir))
        .route("/sizes", get(listing::folder_sizes))
        .route("/versions", get(listing::versions))
        .route("/snapshots", get(listing::snapshots))
        .route("/file", get(download::file).put(upload::file))
        .route("/archive", get(archive::download))
        .route("/archive/outcome", get(archive::outcome))
        .route("/rename", post(changes::rename))
        .route("/move", post(changes::move_entry))
        .route("/retention", get(changes::retention))
        .route("/delete", post(changes::delete))
        .route("/restore", post(restoring::restore))
        .route("/rollback", post(restoring::rollback))
        .route("/progress", get(long_changes::progress))
        // Guards all routes above it.
        .route_layer(from_fn_with_state(Arc::clone(app), require_session))
        .route("/session", post(begin_session));
    Router::new()
        .nest("/api/v1", api)
        .fallback(get(assets::asset))
        .layer(CsrfLayer::new())
        .layer(from_fn(require_own_name))
        .with_state(Arc::clone(app))
}

async fn require_own_name(request: Request, next: Next) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let mut response = match host.is_some_and(is_own_name) {
        true => next.run(request).await,
        false => {
            let why = "use 127.0.0.1 or localhost; from another machine use `ssh -L`";
            Failure(StatusCode::MISDIRECTED_REQUEST, why.to_owned()).into_response()
        }
    };
    for (name, value) in HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

fn is_own_name(host: &str) -> bool {
    let with_port = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
    OWN_NAMES.contains(&with_port.map_or(host, |(name, _)| name))
}

async fn require_session(
    app: Shared,
    ConnectInfo(Peer(user)): ConnectInfo<Peer>,
    request: Request,
    next: Next,
) -> Result<Response, Failure> {
    let is_admitted = user.is_some_and(|user| {
        // The browser also sends the cookies of all other programs on 127.0.0.1, which need not be
        // text.
        let lines = request.headers().get_all(header::COOKIE).into_iter();
        let cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        cookies
            .filter_map(|cookie| str::from_utf8(cookie).ok()?.trim().split_once('='))
            .any(|(name, value)| name == app.cookie && app.sessions.lock().admits(value, user))
    });
    match is_admitted {
        true => Ok(next.run(request).await),
        false => Err(signed_out("you are not signed in")),
    }
}

#[derive(serde::Deserialize)]
struct Link {
    code: String,
}

async fn begin_session(
    app: Shared,
    ConnectInfo(Peer(user)): ConnectInfo<Peer>,
    Json(link): Json<Link>,
) -> Result<impl IntoResponse, Failure> {
    let (value, now) = (secret(), SleeplessClock.monotonic());
    if !user.is_some_and(|user| app.sessions.lock().begin(&link.code, user, &value, now)) {
        return Err(signed_out("this link is used up, older than 10 minutes, or another user's"));
    }
    let cookie = format!("{}={value}; Path=/api/; HttpOnly; SameSite=Strict", app.cookie);
    Ok(([(header::SET_COOKIE, cookie)], Json(json!({}))))
}

fn signed_out(why: &str) -> Failure {
    Failure(StatusCode::UNAUTHORIZED, format!("{why}: run `okapifs gui` for a new link"))
}

async fn about(app: Shared) -> Json<Value> {
    let mounts: Vec<String> = app.host.mounts().iter().map(encode).collect();
    Json(json!({ "title": app.host.title(), "has_keys": app.host.has_keys(), "mounts": mounts }))
}
