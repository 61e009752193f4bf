//! A small program with HTTP handlers over a real SQLite database in a node's mount.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use rusqlite::Connection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Notify;

/// How long `/form` works between its read and its write.
pub(super) const FORM_TIME: Duration = Duration::from_millis(400);

/// Where all programs of the tests run.
pub(super) fn runtime() -> &'static tokio::runtime::Runtime {
    static RUNTIME: OnceLock<tokio::runtime::Runtime> = OnceLock::new();
    RUNTIME.get_or_init(|| tokio::runtime::Runtime::new().unwrap())
}

pub(super) struct App {
    pub(super) port: u16,
    pub(super) state: Arc<State>,
    task: tokio::task::JoinHandle<()>,
}

pub(super) struct State {
    mount: PathBuf,
    name: String,
    /// Requests that came to `/slow`.
    pub(super) entered: AtomicUsize,
    /// All requests.
    pub(super) requests: AtomicUsize,
    /// Lets the waiting handlers go on.
    pub(super) go_on: Notify,
    pub(super) is_open: AtomicBool,
    /// One of its handlers writes at a time: SQLite's own queue is not a fair one.
    pub(super) writing: Arc<tokio::sync::Mutex<()>>,
}

type Body = UnsyncBoxBody<Bytes, Infallible>;

impl App {
    /// Serves the databases that will be at `mount`; answers begin with `name`.
    pub(super) fn start(mount: PathBuf, name: &str) -> App {
        let state = Arc::new(State {
            mount,
            name: name.into(),
            entered: AtomicUsize::new(0),
            requests: AtomicUsize::new(0),
            go_on: Notify::new(),
            is_open: AtomicBool::new(false),
            writing: Arc::default(),
        });
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let port = listener.local_addr().unwrap().port();
        let task = runtime().spawn(serve(listener, state.clone()));
        App { port, state, task }
    }

    pub(super) fn release(&self) {
        self.state.is_open.store(true, Ordering::Release);
        self.state.go_on.notify_waiters();
    }
}

impl Drop for App {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(listener: std::net::TcpListener, state: Arc<State>) {
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    // They end with the program.
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let Ok((tcp, _)) = listener.accept().await else {
            return;
        };
        let state = state.clone();
        connections.spawn(async move {
            let service = service_fn(move |request| {
                let state = state.clone();
                async move { Ok::<_, Infallible>(answer(&state, request).await) }
            });
            let mut builder = hyper::server::conn::http1::Builder::new();
            builder.max_headers(300);
            // Clients that leave are no error here.
            let _ = builder
                .serve_connection(TokioIo::new(tcp), service)
                .with_upgrades()
                .await;
        });
    }
}

fn text(status: StatusCode, text: impl Into<String>) -> Response<Body> {
    let body = Full::new(Bytes::from(text.into())).boxed_unsync();
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}

impl State {
    async fn sql<T: Send + 'static>(
        &self,
        f: impl Fn(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Response<Body>> {
        let path = self.mount.join("app.db");
        let done = tokio::task::spawn_blocking(move || {
            let began = std::time::Instant::now();
            loop {
                let db = Connection::open(&path)?;
                db.busy_timeout(Duration::from_secs(2))?;
                match f(&db) {
                    // A node that has just begun to follow may refuse an open; that is for tests of the mount.
                    Err(e)
                        if e.sqlite_error_code() == Some(rusqlite::ErrorCode::CannotOpen)
                            && began.elapsed() < Duration::from_secs(2) =>
                    {
                        eprintln!("opened again: {} ({e})", path.display());
                        std::thread::sleep(Duration::from_millis(10));
                    }
                    done => return done,
                }
            }
        });
        done.await
            .unwrap()
            .map_err(|e| text(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))
    }

    async fn insert(&self, value: String) -> Result<(), Response<Body>> {
        let one = self.writing.clone().lock_owned().await;
        self.sql(move |db| {
            // The write goes on if the client leaves.
            let _one = &one;
            db.execute("INSERT INTO t(v) VALUES(?1)", [&value])
                .map(drop)
        })
        .await
    }

    /// Writes in a transaction that has read, which SQLite does not retry, and ignores an error.
    async fn insert_hastily(&self) {
        let sql = "BEGIN; CREATE TEMP TABLE n AS SELECT count(*) FROM t;
                   INSERT INTO t(v) VALUES(random()); COMMIT";
        let _ = self.sql(|db| db.execute_batch(sql)).await;
    }

    /// Reads and then writes in a plain `BEGIN`. Only a writer on another node can fail that.
    async fn save_form(&self) -> Result<Response<Body>, Response<Body>> {
        let _one = self.writing.lock().await;
        let saved = self.sql(|db| {
            db.execute_batch("BEGIN; CREATE TEMP TABLE n AS SELECT count(*) FROM t")?;
            std::thread::sleep(FORM_TIME);
            db.execute_batch("INSERT INTO t(v) VALUES('form'); COMMIT")
        });
        saved.await.map(|()| text(StatusCode::OK, "saved"))
    }

    async fn wait(&self) {
        let go_on = self.go_on.notified();
        if !self.is_open.load(Ordering::Acquire) {
            go_on.await;
        }
    }
}

async fn answer(state: &Arc<State>, request: Request<Incoming>) -> Response<Body> {
    state.requests.fetch_add(1, Ordering::AcqRel);
    if request.headers().contains_key("x-break") {
        let _ = state.insert("before the break".into()).await;
        std::panic::resume_unwind(Box::new(()));
    }
    if request.headers().contains_key("x-die") {
        std::panic::resume_unwind(Box::new(()));
    }
    if request.headers().contains_key("x-refuse") {
        return text(StatusCode::UNAUTHORIZED, "wrong password");
    }
    if request.headers().contains_key("x-hasty") {
        state.insert_hastily().await;
    }
    if request.headers().contains_key("x-write") {
        let value = state.requests.load(Ordering::Acquire);
        if let Err(failed) = state.insert(format!("{} {value}", state.name)).await {
            return failed;
        }
    }
    let answer = match request.uri().path().split('/').nth(1) {
        Some(kind @ ("visit" | "hasty" | "hasty-at-the-end")) => write(state, kind).await,
        Some("blog") => Ok(text(StatusCode::OK, state.name.clone())),
        _ => route(state, request).await,
    };
    answer.unwrap_or_else(|refused| refused)
}

/// Pages that write with any method.
async fn write(state: &Arc<State>, kind: &str) -> Result<Response<Body>, Response<Body>> {
    let name = state.name.clone();
    if kind == "visit" {
        let value = state.requests.load(Ordering::Acquire);
        state.insert(format!("{name} {value}")).await?;
        return Ok(text(StatusCode::OK, format!("{name} visited")));
    }
    if kind == "hasty" {
        state.insert_hastily().await;
        return Ok(text(StatusCode::OK, name));
    }
    let state = state.clone();
    let page = futures_util::stream::iter([Ok(Frame::data(Bytes::from(name)))]);
    let end = futures_util::stream::once(async move { state.insert_hastily().await });
    let frames = page.chain(end.filter_map(|()| async { None }));
    let response = Response::builder().header("content-type", "text/html");
    Ok((response.body(BodyExt::boxed_unsync(StreamBody::new(frames)))).unwrap())
}

async fn route(
    state: &Arc<State>,
    mut request: Request<Incoming>,
) -> Result<Response<Body>, Response<Body>> {
    let name = state.name.clone();
    let path = request.uri().path().to_owned();
    match path.as_str() {
        "/count" => {
            let n: i64 = state
                .sql(|db| db.query_row("SELECT count(*) FROM t", [], |r| r.get(0)))
                .await?;
            Ok(text(StatusCode::OK, format!("{name} {n}")))
        }
        "/add" | "/add-by-get" | "/also-forwarded" => {
            let body = request.into_body().collect().await;
            let Ok(body) = body else {
                return Err(text(StatusCode::BAD_REQUEST, "broken off"));
            };
            let value = String::from_utf8_lossy(&body.to_bytes()).into_owned();
            state.insert(value).await?;
            Ok(text(StatusCode::CREATED, format!("{name} added")))
        }
        "/upload" => {
            let mut body = request.into_body();
            let (mut len, mut crc) = (0_u64, crc32fast::Hasher::new());
            while let Some(frame) = body.frame().await {
                let Ok(frame) = frame else {
                    return Err(text(StatusCode::BAD_REQUEST, "broken off"));
                };
                if let Some(data) = frame.data_ref() {
                    len += data.len() as u64;
                    crc.update(data);
                }
            }
            Ok(text(
                StatusCode::OK,
                format!("{name} {len} {:08x}", crc.finalize()),
            ))
        }
        "/page" => Ok(text(StatusCode::OK, "x".repeat(60_000))),
        "/refuse" => Ok(text(StatusCode::PAYLOAD_TOO_LARGE, "too large")),
        "/slow" => {
            state.entered.fetch_add(1, Ordering::AcqRel);
            state.wait().await;
            state.insert("slow".into()).await?;
            Ok(text(StatusCode::CREATED, format!("{name} slow")))
        }
        "/form" => state.save_form().await,
        "/headers" => {
            let mut out = format!("{} {}\n", request.method(), request.uri());
            for (name, value) in request.headers() {
                out.push_str(&format!("{name}: {}\n", value.to_str().unwrap_or("?")));
            }
            Ok(text(StatusCode::OK, out))
        }
        "/session" => {
            let mut response = text(StatusCode::OK, name);
            let cookie = HeaderValue::from_static("PHPSESSID=1; Path=/");
            response.headers_mut().insert("set-cookie", cookie);
            Ok(response)
        }
        "/login" => {
            let mut response = text(StatusCode::FOUND, name);
            let cookie = HeaderValue::from_static("PHPSESSID=1; Path=/");
            response.headers_mut().insert("set-cookie", cookie);
            Ok(response)
        }
        "/wrong-password" => {
            state.insert("failure".into()).await?;
            Ok(text(StatusCode::UNAUTHORIZED, name))
        }
        "/commits-and-breaks" => {
            state.insert(name).await?;
            // This ends the connection's task without a message.
            std::panic::resume_unwind(Box::new(()))
        }
        "/challenge" if request.method() == hyper::Method::GET => {
            let mut response = text(StatusCode::OK, name);
            let control = HeaderValue::from_static("private, no-store");
            response.headers_mut().insert("cache-control", control);
            Ok(response)
        }
        "/challenge" => {
            let answer = request.into_body().collect().await.unwrap().to_bytes();
            match answer == name {
                true => Ok(text(StatusCode::OK, name)),
                false => Err(text(StatusCode::FORBIDDEN, name)),
            }
        }
        "/fails-on-replicas" if state.mount.join(".primary").exists() => {
            Ok(text(StatusCode::INTERNAL_SERVER_ERROR, name))
        }
        "/in-memory" if name == "primary" => Ok(text(StatusCode::OK, name)),
        "/public" => {
            let mut response = text(StatusCode::OK, name);
            let headers = response.headers_mut();
            headers.insert(
                "cache-control",
                HeaderValue::from_static("public, max-age=60"),
            );
            headers.insert("connection", HeaderValue::from_static("x-private"));
            headers.insert("x-private", HeaderValue::from_static("1"));
            Ok(response)
        }
        "/events" | "/events-of-primary" => {
            let state = state.clone();
            let first = futures_util::stream::iter([format!("data: {name} 1\n\n")]);
            let second = futures_util::stream::once(async move {
                state.wait().await;
                "data: 2\n\n".to_owned()
            });
            let frames = first
                .chain(second)
                .map(|line| Ok(Frame::data(Bytes::from(line))));
            let mut response =
                Response::new(BodyExt::boxed_unsync(StreamBody::new(Box::pin(frames))));
            response.headers_mut().insert(
                "content-type",
                HeaderValue::from_static("text/event-stream"),
            );
            Ok(response)
        }
        "/writes-later" | "/events-that-write" => {
            let state = state.clone();
            let row = futures_util::stream::once(async move {
                state.wait().await;
                state
                    .insert("streamed".into())
                    .await
                    .map_or("failed", |()| "saved")
            });
            let frames = (futures_util::stream::iter(["begun "]).chain(row))
                .map(|text| Ok(Frame::data(Bytes::from(text))));
            let kind = if path == "/writes-later" {
                "text/plain"
            } else {
                "text/event-stream"
            };
            let mut response = Response::builder().header("content-type", kind);
            if request.method() == hyper::Method::PUT {
                response = response.header("content-length", "begun saved".len());
            }
            Ok((response.body(BodyExt::boxed_unsync(StreamBody::new(frames)))).unwrap())
        }
        "/trailers" => {
            let body = request.into_body().collect().await;
            let Ok(body) = body else {
                return Err(text(StatusCode::BAD_REQUEST, "broken off"));
            };
            let got = body.trailers().and_then(|t| t.get("x-sum")).cloned();
            let got = got.unwrap_or(HeaderValue::from_static("none"));
            let mut trailers = HeaderMap::new();
            trailers.insert(HeaderName::from_static("x-back"), got);
            let frames = vec![
                Ok(Frame::data(Bytes::from(format!("{name} body")))),
                Ok(Frame::trailers(trailers)),
            ];
            let frames = futures_util::stream::iter(frames);
            let mut response = Response::new(BodyExt::boxed_unsync(StreamBody::new(frames)));
            response
                .headers_mut()
                .insert("trailer", HeaderValue::from_static("x-back"));
            Ok(response)
        }
        "/ws" | "/ws-here" => {
            let (upgrade, state) = (hyper::upgrade::on(&mut request), state.clone());
            tokio::spawn(async move {
                let Ok(upgraded) = upgrade.await else { return };
                let mut io = TokioIo::new(upgraded);
                let _ = io.write_all(name.as_bytes()).await;
                let mut buf = [0; 1024];
                while let Ok(n @ 1..) = io.read(&mut buf).await {
                    if &buf[..n] == b"hasty" {
                        state.insert_hastily().await;
                    }
                    if io.write_all(&buf[..n]).await.is_err() {
                        return;
                    }
                }
            });
            let mut response = text(StatusCode::SWITCHING_PROTOCOLS, "");
            let headers = response.headers_mut();
            headers.insert("connection", HeaderValue::from_static("upgrade"));
            headers.insert("upgrade", HeaderValue::from_static("websocket"));
            Ok(response)
        }
        _ => Ok(text(StatusCode::NOT_FOUND, format!("{name} no {path}"))),
    }
}
