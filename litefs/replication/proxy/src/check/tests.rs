//! Lets one release learn from visitors, and judges the next. A release is a function.

use std::time::Instant;

use hyper::HeaderMap;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use super::*;
use crate::hosts::Hosts;

/// Returns the status and the `Location` for a URL.
type Release = fn(&str) -> (u16, &'static str);

const SHOP: &str = "https://shop.test";

async fn serve(release: Release, check: &str) -> config::Proxy {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = crate::tests::config(&listener.local_addr().unwrap().to_string());
    config.routing.check = Some(check.parse().unwrap());
    tokio::spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let (mut tcp, mut head) = (BufReader::new(tcp), String::new());
            while tcp.read_line(&mut head).await.unwrap() > 2 {}
            let head = head.to_lowercase();
            let after = |start: &str| head.split_once(start).unwrap().1.split_whitespace().next();
            let [scheme, host, path] =
                ["\nx-forwarded-proto:", "\nhost:", "get"].map(|start| after(start).unwrap());
            let (status, location) = release(&format!("{scheme}://{host}{path}"));
            let text = format!("HTTP/1.1 {status} -\r\nlocation: {location}\r\n\r\n");
            tcp.write_all(text.as_bytes()).await.unwrap();
        }
    });
    config
}

/// Serves visitors with a release, and returns the status of its check.
async fn learn(file: &std::path::Path, release: Release, visitors: &[&str]) -> Option<u16> {
    let (config, hosts) = (serve(release, "/").await, Hosts::load(file.to_owned()));
    for (scheme, host) in visitors.iter().filter_map(|url| url.split_once("://")) {
        let pairs = [(header::HOST, host), (forwarded::X_FORWARDED_PROTO, scheme)];
        let headers = pairs.map(|(name, value)| (name, value.parse().unwrap()));
        hosts.note_success(&HeaderMap::from_iter(headers), Instant::now());
    }
    hosts.learn(Page::of(&config).unwrap()).await;
    let is_stored = || Hosts::load(file.to_owned()).all() == hosts.all();
    let began = Instant::now();
    while !is_stored() {
        assert!(began.elapsed() < Duration::from_secs(60));
        tokio::task::yield_now().await;
    }
    hosts.status()
}

async fn judge(file: &std::path::Path, release: Release, check: &str) -> Checked {
    let (config, hosts) = (serve(release, check).await, Hosts::load(file.to_owned()));
    Page::of(&config)
        .unwrap()
        .judge(&hosts.all())
        .await
        .unwrap()
}

/// Answers 400 to other hosts, as Django does.
fn strict(url: &str, status: u16) -> (u16, &'static str) {
    (
        if url.contains("shop.test") {
            status
        } else {
            400
        },
        "",
    )
}

fn with_login(url: &str, status: u16) -> (u16, &'static str) {
    match url.ends_with("/login?next=/") {
        true => (status, ""),
        false => (302, "login?next=/"),
    }
}

#[tokio::test]
async fn a_release_is_judged_by_what_its_visitors_would_get() {
    let (open, django): (Release, Release) = (|_| (200, ""), |url| strict(url, 200));
    let rails: Release = |url| (if url.contains("shop") { 200 } else { 403 }, "");
    let forged = [
        "https://evil.test",
        "http://10.0.0.1",
        "https://a`b`.shop.test",
        SHOP,
    ];
    let later = [SHOP, "https://x.shop.test"];
    #[rustfmt::skip]
    let cases: &[(Release, &[&str], Release, u16, bool)] = &[
        (django, &[SHOP], django, 200, true),
        (django, &[SHOP], |url| strict(url, 500), 500, false),
        (django, &[SHOP], |url| strict(url, 401), 401, true),
        (django, &[SHOP], |url| strict(url, 403), 403, true),
        (django, &[SHOP], |url| strict(url, 404), 404, true),
        (django, &[], |url| strict(url, 500), 400, true),
        (|url| strict(url, 404), &[SHOP], |url| strict(url, 500), 500, false),
        // The setting of the hosts is lost.
        (django, &[SHOP], |url| (if url.contains("shop") { 400 } else { 200 }, ""), 400, false),
        (rails, &[SHOP], |_| (403, ""), 403, false),
        // Hosts that visitors have made up, or have named later.
        (django, &forged, django, 200, true),
        (django, &forged, |url| strict(url, 500), 500, false),
        (open, &["https://evil.test"], django, 400, true),
        (open, &forged, |url| strict(url, 500), 500, false),
        (django, &later, |url| strict(url, if url.contains("x.") { 500 } else { 200 }), 200, true),
        (django, &later, |url| strict(url, if url.contains("x.") { 200 } else { 500 }), 500, false),
        // Redirects.
        (open, &[], |url| if url.starts_with("https") { (500, "") } else { (301, "https://shop.test/") }, 500, false),
        (open, &[], |url| with_login(url, 200), 200, true),
        (open, &[], |url| with_login(url, 404), 302, true),
        (open, &[], |url| with_login(url, 500), 500, false),
        (open, &[], |url| if url.contains("sso") { (500, "") } else { (302, "https://sso.test/?to=shop") }, 302, true),
        (open, &[], |url| (302, if url.ends_with("/a") { "/b" } else { "/a" }), 302, true),
    ];
    for (index, (old, visitors, new, status, is_good)) in cases.iter().enumerate() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("hosts");
        learn(&file, *old, visitors).await;
        let checked = judge(&file, *new, "/").await;
        let found = (checked.status, checked.is_good(), checked.is_error());
        assert_eq!(found, (*status, *is_good, !is_good), "case {index}");
    }
}

#[tokio::test]
async fn a_site_that_moves_names_its_new_host_and_the_old_one_is_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("hosts");
    let moved: Release = |url| (if url.contains("new.test") { 200 } else { 400 }, "");
    assert_eq!(learn(&file, |url| strict(url, 200), &[]).await, Some(400));
    assert_eq!(
        learn(&file, |url| strict(url, 200), &[SHOP]).await,
        Some(200)
    );
    // A program that fails for a while costs no host.
    learn(&file, |url| strict(url, 500), &[]).await;
    let said = judge(&file, moved, "/").await.to_string();
    assert!(
        said.contains("400 for https://shop.test") && said.contains("moved"),
        "{said}"
    );
    assert!(judge(&file, moved, "https://new.test/").await.is_good());
    learn(&file, moved, &[]).await;
    assert!(judge(&file, moved, "/").await.is_good());
}

#[tokio::test]
async fn a_flood_of_hosts_neither_displaces_nor_hides_the_real_one() {
    let flood = Vec::from_iter((0..3000).map(|no| format!("https://{no}.evil.test")));
    let flood = Vec::from_iter(flood.iter().map(String::as_str));
    for visitors in [[&[SHOP][..], &flood], [&flood, &[SHOP][..]]] {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("hosts");
        let status = learn(&file, |url| strict(url, 200), &visitors.concat()).await;
        assert_eq!((status, Hosts::load(file).all().len()), (Some(200), 1));
    }
}
