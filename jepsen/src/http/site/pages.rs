//! The site's pages. A status and a body depend only on the earlier requests of the same visit, so
//! they can be compared between machines.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::outside::{redeem, send_mail};
use super::releases::{Flaw, OWN};
use super::tables::{First, JOBS, MAIN, Table, is_replica};
use crate::http::shop::pictures;
use crate::http::wire::Message;

/// The header that names a row which the response shows, as `DATABASE ID`.
pub(crate) const SHOWS: &str = "x-shows";
/// The pages that only read.
pub(super) const READING: [&str; 3] = ["/", "/news", "/about"];
/// The pages that write only for a request with the cookie [`AWAY`].
pub(super) const SELDOM_WRITING: [&str; 6] =
    ["/inbox", "/feed", "/forum", "/wiki", "/friends", "/events"];
pub(super) const AWAY: &str = "away";
/// The cookies of express-session, whose sessions are in memory, and of Django.
const IN_MEMORY: &str = "connect.sid";
const IN_DATABASE: &str = "sessionid";
/// The time of a call to a third party.
pub(super) const CALL: Duration = Duration::from_millis(400);

pub(super) struct Response {
    pub(super) status: u16,
    pub(super) headers: String,
    pub(super) body: String,
}

impl Response {
    pub(super) fn new(status: u16, body: impl Into<String>) -> Response {
        Response {
            status,
            headers: String::new(),
            body: body.into(),
        }
    }

    pub(super) fn with(mut self, name: &str, value: &str) -> Response {
        self.headers += &format!("{name}: {value}\r\n");
        self
    }

    fn with_cookie(self, name: &str, id: i64) -> Response {
        self.with("Set-Cookie", &format!("{name}={id}; Path=/; HttpOnly"))
    }

    fn showing(self, table: &Table, id: i64) -> Response {
        self.with(SHOWS, &format!("{} {id}", table.db))
    }
}

/// The state of one server.
pub(super) struct Pages {
    pub(super) rows: Table,
    jobs: Table,
    sessions: Mutex<BTreeSet<i64>>,
}

impl Pages {
    pub(super) fn new() -> Pages {
        Pages {
            rows: Table::new(MAIN),
            jobs: Table::new(JOBS),
            sessions: Mutex::default(),
        }
    }

    /// Serves a request. `line` is its method and its target, which may end with the visit's id.
    pub(super) fn serve(&self, line: &str, request: &Message) -> Result<Response> {
        if OWN.flaw == Some(Flaw::WorksAndCrashes) {
            return Ok(Response::new(503, "this release still boots"));
        }
        let route = line.trim_end_matches(|it: char| it.is_ascii_digit());
        let id = line[route.len()..].parse().unwrap_or(0);
        let sessions = || self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        let has_session = || cookie(request, IN_MEMORY).is_some_and(|it| sessions().contains(&it));
        Ok(match route.split_once(' ').unwrap_or_default() {
            ("GET", path) if READING.contains(&path) => self.view()?,
            ("GET", path) if SELDOM_WRITING.contains(&path) => match cookie(request, AWAY) {
                Some(id) => self.welcome_back(line, id)?,
                None => self.view()?,
            },
            ("GET", "/site.css") => self.style(request)?,
            ("GET", "/confirm/") if id == 0 => Response::new(303, "this link has expired"),
            ("POST", "/notes/") | ("GET", "/confirm/") => self.save(line, id)?,
            ("GET", "/notes/") => look_up(&self.rows, id)?,

            ("GET", "/products/") => {
                sessions().insert(id);
                self.view()?.with_cookie(IN_MEMORY, id)
            }
            (_, "/cart/") if !has_session() => Response::new(401, "the session is unknown"),
            ("POST", "/cart/") => {
                std::thread::sleep(CALL);
                self.save(line, id)?
            }
            ("GET", "/cart/") => look_up(&self.rows, id)?,

            ("GET", "/callback?code=" | "/verify?code=") if !redeem(id)? => {
                Response::new(400, "the code has been used")
            }
            ("GET", "/callback?code=") => {
                self.rows.add(id, First::Read)?;
                let response = Response::new(302, "welcome").with("Location", "/me");
                response.with_cookie(IN_DATABASE, id)
            }
            ("GET", "/me") => look_up(&self.rows, cookie(request, IN_DATABASE).unwrap_or(0))?,
            ("GET", "/verify?code=") => {
                std::thread::sleep(CALL);
                send_mail(line)?;
                Response::new(200, "verified")
            }

            ("GET", "/pay/") => {
                let response = self.save(line, id)?;
                std::thread::sleep(2 * CALL);
                response
            }
            ("GET", "/photos/") => photo(id)?,

            ("POST", "/orders/") => {
                let response = self.save(line, id)?;
                self.jobs.add(id, First::Write)?;
                super::payments::pay(&self.jobs, crate::checker::Payer::Handler)?;
                response.showing(&self.jobs, id)
            }
            ("GET", "/orders/") => look_up(&self.jobs, -id)?,

            _ => match line.split_once(" /pictures/") {
                Some((_, path)) => {
                    let body = request.body.as_bytes();
                    Response::new(200, pictures::serve(Path::new("."), path, body)?)
                }
                None => Response::new(404, "no such page"),
            },
        })
    }

    fn view(&self) -> Result<Response> {
        let response = Response::new(200, "a page");
        Ok(match self.rows.newest()? {
            0 => response,
            id => response.showing(&self.rows, id),
        })
    }

    /// Names the request that it is made for. It shows a row, so a cache must not outlive that row.
    fn style(&self, request: &Message) -> Result<Response> {
        let body = format!(
            "{:?} for {:?}",
            request.header("accept-language"),
            cookie(request, AWAY)
        );
        Ok(Response {
            body,
            ..self.view()?
        }
        .with("Content-Type", "text/css")
        .with("Cache-Control", "public, max-age=10, immutable")
        .with("Vary", "Accept-Language, Cookie"))
    }

    /// Sends its mail first, so that a repetition after a failed write is counted.
    pub(super) fn save(&self, line: &str, id: i64) -> Result<Response> {
        send_mail(line)?;
        self.rows.add(id, First::Read)?;
        Ok(Response::new(200, "saved"))
    }

    /// Sends its mail before it asks to write, so that any repetition counts.
    fn welcome_back(&self, line: &str, id: i64) -> Result<Response> {
        let (first, name) = match id % 2 {
            0 => (First::Read, "read"),
            _ => (First::Write, "write"),
        };
        let place = if is_replica() { "replica" } else { "primary" };
        send_mail(&format!("{line} for {id}"))?;
        let added = self.rows.add(id, first);
        added.with_context(|| format!("{name} first on a {place}"))?;
        Ok(Response::new(200, "welcome back"))
    }
}

/// Serves an upload as a file server does: with a long `max-age`, but not as `immutable`.
fn photo(id: i64) -> Result<Response> {
    Ok(match std::fs::read(format!("up/{id}")) {
        Err(error) if error.kind() == ErrorKind::NotFound => Response::new(200, "missing"),
        read => Response::new(200, pictures::sum(&read?))
            .with("Content-Type", "image/png")
            .with("Cache-Control", "public, max-age=31536000"),
    })
}

/// Has the status 200 also without the row, so that the visit goes on and is compared.
fn look_up(table: &Table, id: i64) -> Result<Response> {
    Ok(match table.has(id)? {
        true => Response::new(200, "found").showing(table, id),
        false => Response::new(200, "missing"),
    })
}

fn cookie(request: &Message, name: &str) -> Option<i64> {
    let mut pairs = request.header("cookie")?.split(';');
    pairs.find_map(|it| {
        it.trim()
            .strip_prefix(name)?
            .strip_prefix('=')?
            .parse()
            .ok()
    })
}
