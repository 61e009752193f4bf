//! Tests that a request reaches the program once: not twice, and not never.

use std::sync::atomic::AtomicUsize;

use super::*;

fn list_as_local(config: &mut config::Proxy) {
    config.routing.local = vec![config::PathPattern::new("/local".into())];
}

#[test]
fn a_page_that_fails_while_the_role_moves_is_repeated_only_if_its_path_is_listed() {
    for (before, path, status) in [
        (Primary::Unknown, "/local", " 200 "),
        (Primary::Unknown, "/new", " 500 "),
        (Primary::Here, "/local", " 500 "),
    ] {
        let count = AtomicUsize::new(0);
        let site = site(list_as_local, move |node, tcp| {
            node.set_primary(Primary::Here);
            let is_first = count.fetch_add(1, Ordering::AcqRel) == 0;
            say(tcp, if is_first { "500 No" } else { "200 OK" });
        });
        site.node.put("app.db", 1, 1);
        site.node.set_primary(before);
        let head = site.ask(&format!("GET {path} HTTP/1.1"));
        assert!(head.contains(status), "{path}: {head}");
    }
}

#[test]
fn a_get_whose_worker_dies_runs_once_unless_its_path_is_listed() {
    for (is_primary_only, path, want) in [
        (true, "/new", 1),
        (true, "/local", 1),
        (false, "/new", 1),
        (false, "/local", 3),
    ] {
        let (ran, runs) = mpsc::channel();
        let change = |config: &mut config::Proxy| {
            list_as_local(config);
            config.is_primary_only = is_primary_only;
        };
        let site = site(change, move |_, _tcp| ran.send(()).unwrap());
        let head = site.ask(&format!("GET {path} HTTP/1.1"));
        assert!(head.contains(" 502 "), "{head}");
        assert_eq!(runs.try_iter().count(), want, "{is_primary_only} {path}");
    }
}

#[test]
fn a_get_runs_once_although_its_node_loses_the_role_meanwhile() {
    for level in ["session", "bounded=1s", "strong"] {
        let site = site(
            |config| config.is_primary_only = true,
            |node, tcp| {
                node.set_primary(Primary::Unknown);
                say(tcp, "302 Found");
            },
        );
        let head = site.ask(&format!(
            "GET /return?token=a HTTP/1.1\r\nLitefs-Consistency: {level}"
        ));
        assert!(head.contains(" 302 "), "{level}: {head}");
    }
}

#[test]
fn a_whole_request_is_delivered_although_its_client_closes_at_once() {
    let (got, bodies) = mpsc::channel();
    let site = site(
        |_| {},
        move |_, mut tcp| {
            let mut body = [0; 4];
            tcp.read_exact(&mut body).unwrap();
            got.send(body).unwrap();
            say(tcp, "200 OK");
        },
    );
    for (method, waits) in [("POST", false), ("POST", true), ("GET", false)].repeat(5) {
        let mut tcp = site.connect(&format!("{method} / HTTP/1.1\r\nContent-Length: 4"));
        tcp.write_all(b"21.5").unwrap();
        tcp.shutdown(std::net::Shutdown::Write).unwrap();
        assert!(!waits || read_head(&mut tcp).unwrap().contains(" 200 "));
        drop(tcp);
        assert_eq!(&bodies.recv_timeout(PATIENCE).unwrap(), b"21.5");
    }
}

#[test]
fn the_program_learns_that_the_client_of_a_silent_response_has_left() {
    for head in ["", FIRST_CHUNK] {
        let (ended, has_ended) = mpsc::channel();
        let site = site(
            |_| {},
            move |_, mut tcp| {
                tcp.write_all(head.as_bytes()).unwrap();
                let _ = tcp.read(&mut [0]);
                ended.send(()).unwrap();
            },
        );
        let tcp = site.connect("GET / HTTP/1.1");
        tcp.shutdown(std::net::Shutdown::Write).unwrap();
        has_ended.recv_timeout(PATIENCE).unwrap();
    }
}
