//! Tests the connections to the program.

use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;

use super::*;

/// Answers each request on a connection with the port that it came from.
fn name_port(mut tcp: TcpStream) {
    let port = tcp.peer_addr().unwrap().port();
    loop {
        say_and_stay(&tcp, &format!("200 OK\r\nPort: {port}"));
        if read_head(&mut tcp).is_none() {
            return;
        }
    }
}

fn port_of(site: &Site, request: &str) -> String {
    let head = site.ask(request);
    let port = head.lines().find(|line| line.starts_with("Port: "));
    port.unwrap_or_else(|| panic!("{head}")).to_owned()
}

#[test]
fn requests_share_a_connection_and_a_stream_has_its_own() {
    let site = site(|_| {}, |_, tcp| name_port(tcp));
    let (began, plain) = (Instant::now(), "GET / HTTP/1.1");
    // On a stalled machine the connection gets too old in between.
    loop {
        let first = port_of(&site, plain);
        let stream = port_of(&site, "GET / HTTP/1.1\r\nAccept: text/event-stream");
        assert_ne!(stream, first);
        if port_of(&site, plain) == first {
            break;
        }
        assert!(began.elapsed() < PATIENCE);
    }
}

#[test]
fn an_idle_connection_is_closed_and_a_slow_response_is_not() {
    let (closed, was_closed) = mpsc::channel();
    let (was_closed, is_later) = (Mutex::new(was_closed), AtomicBool::new(false));
    let site = site(
        |_| {},
        move |_, mut tcp| {
            if is_later.swap(true, Ordering::SeqCst) {
                name_port(tcp);
                return closed.send(()).unwrap();
            }
            write!(tcp, "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n").unwrap();
            was_closed.lock().recv().unwrap();
            write!(tcp, "rest").unwrap();
        },
    );
    let mut slow = site.connect("GET / HTTP/1.1");
    read_head(&mut slow).unwrap();
    port_of(&site, "GET / HTTP/1.1");
    assert_eq!(std::io::read_to_string(slow).unwrap(), "rest");
}

#[test]
fn no_write_is_sent_on_a_connection_whose_end_the_program_has_announced() {
    let site = site(|_| {}, |_, tcp| say(tcp, "200 OK"));
    for _ in 0..50 {
        let head = site.ask("POST / HTTP/1.1");
        assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    }
}

/// Returns a site whose program is at `listener`.
fn site_at(listener: &TcpListener) -> Site {
    let address = listener.local_addr().unwrap().to_string();
    // On Linux this bounds `accept` too (socket(7)).
    (socket2::SockRef::from(listener).set_read_timeout(Some(PATIENCE))).unwrap();
    site(|config| config.target = address.parse().unwrap(), |_, _| {})
}

#[test]
fn the_program_always_gets_a_path_and_a_host() {
    let program = TcpListener::bind("127.0.0.1:0").unwrap();
    let (site, own) = (site_at(&program), program.local_addr().unwrap().to_string());
    for (target, path, host) in [
        ("/a?b", "/a?b", own.as_str()),
        ("http://shop", "/", "shop"),
        ("http://shop#x", "/", "shop"),
        ("http://shop?x", "/?x", "shop"),
    ] {
        let mut client = TcpStream::connect(("127.0.0.1", site.port)).unwrap();
        write!(client, "POST {target} HTTP/1.0\r\n\r\n").unwrap();
        let head = read_head(&mut program.accept().unwrap().0).unwrap();
        assert!(
            head.starts_with(&format!("POST {path} HTTP/1.1\r\n")),
            "{head}"
        );
        assert!(head.contains(&format!("\r\nHost: {host}\r\n")), "{head}");
    }
}

#[test]
fn a_request_that_meets_a_full_backlog_takes_the_next_idle_connection() {
    let program = TcpListener::bind("127.0.0.1:0").unwrap();
    let site = site_at(&program);
    let mut first = site.connect("POST / HTTP/1.1");
    let mut tcp = program.accept().unwrap().0;
    read_head(&mut tcp).unwrap();
    // A backlog of none takes one connection.
    socket2::SockRef::from(&program).listen(0).unwrap();
    let _waiting = TcpStream::connect(program.local_addr().unwrap()).unwrap();
    let mut second = site.connect("POST / HTTP/1.1");
    // The listener has taken a slot for its next client too.
    site.wait_for_slots(CLIENTS - 3);
    std::thread::spawn(move || name_port(tcp));
    for client in [&mut first, &mut second] {
        let head = read_head(client).unwrap();
        assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    }
}

#[test]
fn only_a_local_client_comes_from_loopback() {
    let [Some(own), _] = litefs_net::own_addresses() else {
        return println!("skipped: this machine has only loopback");
    };
    let loopback = std::net::IpAddr::from([127, 0, 0, 1]);
    let site = site(
        |_| {},
        |_, tcp| {
            let peer = tcp.peer_addr().unwrap().ip();
            say(tcp, &format!("200 OK\r\nPeer: {peer}"));
        },
    );
    for source in [loopback, own] {
        let head = ask_from(source, &site);
        assert!(head.contains(&format!("Peer: {source}\r")), "{head}");
    }
}

#[test]
fn a_stranger_is_refused_if_only_loopback_reaches_the_program() {
    let ([Some(own), None], Ok(program)) =
        (litefs_net::own_addresses(), TcpListener::bind("[::1]:0"))
    else {
        return println!("skipped: it needs ::1, and no other address of IPv6");
    };
    let head = ask_from(own, &site_at(&program));
    assert!(head.starts_with("HTTP/1.1 502 "), "{head}");
    assert_eq!(read_head(&mut program.accept().unwrap().0), None);
}

fn ask_from(source: std::net::IpAddr, site: &Site) -> String {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    let address = |ip, port| std::net::SocketAddr::new(ip, port).into();
    socket.bind(&address(source, 0)).unwrap();
    (socket.connect(&address([127, 0, 0, 1].into(), site.port))).unwrap();
    let mut tcp = TcpStream::from(socket);
    write!(tcp, "GET / HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
    read_head(&mut tcp).unwrap()
}

#[test]
fn a_connection_that_has_carried_a_login_of_its_own_serves_no_further_request() {
    let site = site(|_| {}, |_, tcp| name_port(tcp));
    for scheme in ["NTLM", "negotiate"] {
        let login = port_of(
            &site,
            &format!("GET / HTTP/1.1\r\nAuthorization: {scheme} YQ=="),
        );
        assert_ne!(port_of(&site, "GET / HTTP/1.1"), login);
    }
}

#[test]
fn a_response_arrives_although_the_program_has_closed_before_the_end_of_the_request() {
    let site = site(
        |_| {},
        |_, mut tcp| {
            // With unread bytes, the close is a reset.
            tcp.peek(&mut [0]).unwrap();
            let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 4";
            tcp.write_all(format!("{head}\r\n\r\ndone").as_bytes())
                .unwrap();
        },
    );
    for _ in 0..200 {
        let mut tcp = site.connect("POST / HTTP/1.1\r\nTransfer-Encoding: chunked");
        tcp.set_nodelay(true).unwrap();
        (0..100).for_each(|_| tcp.write_all(b"1\r\nx\r\n").unwrap());
        tcp.write_all(b"0\r\n\r\n").unwrap();
        let response = std::io::read_to_string(tcp).unwrap();
        assert!(response.ends_with("\r\n\r\ndone"), "{response}");
    }
}
