//! Clients that stall stay within the memory budget, and other clients are served meanwhile.

use std::net::{SocketAddr, TcpListener, TcpStream};

use socket2::{Domain, Socket, Type};

use super::*;

const DOWNLOAD_LEN: usize = 8 << 20;

/// Answers each request with a download, on a task that ends with the test's process.
fn start_downloads() -> u16 {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    static CHUNK: [u8; 64 << 10] = [b'x'; 64 << 10];
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    listener.set_nonblocking(true).unwrap();
    let send = async |mut tcp: tokio::net::TcpStream| {
        socket2::SockRef::from(&tcp).set_send_buffer_size(CHUNK.len())?;
        let _head_len = tcp.read(&mut [0; 4096]).await?;
        let head = format!("Connection: close\r\nContent-Length: {DOWNLOAD_LEN}");
        (tcp.write_all(format!("HTTP/1.1 200 OK\r\n{head}\r\n\r\n").as_bytes())).await?;
        for _ in 0..DOWNLOAD_LEN / CHUNK.len() {
            tcp.write_all(&CHUNK).await?;
        }
        std::io::Result::Ok(())
    };
    runtime().spawn(async move {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        while let Ok((tcp, _)) = listener.accept().await {
            tokio::spawn(send(tcp));
        }
    });
    port
}

fn begin_download(port: u16) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(8192).unwrap();
    (socket.connect(&SocketAddr::from(([127, 0, 0, 1], port)).into())).unwrap();
    let mut tcp = TcpStream::from(socket);
    tcp.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
    tcp
}

#[test]
#[ignore = "nightly"]
fn a_thousand_stalled_downloads_stay_within_the_budget_and_another_one_is_served() {
    let dir = litefs_testkit::fixture!();
    raise_files(4000);
    let (program, proxy) = (start_downloads(), free_ports(1)[0]);
    let addresses = format!("addr: '127.0.0.1:{proxy}', target: '127.0.0.1:{program}'");
    let options = Options {
        keys: format!("memory: 64MiB\nproxy: {{{addresses}, db: app.db}}"),
        ..Options::default()
    };
    let node = Node::primary_with(dir.path(), options);
    wait_for_proxy(proxy);
    let before = peak_kb(&node);
    let _stalled = Vec::from_iter((0..1000).map(|_| begin_download(proxy)));
    wait_for("a whole download", || {
        let answer = get(proxy, "/", "");
        assert!(matches!(answer.status, 200 | 503), "{}", answer.head);
        answer.body.len() == DOWNLOAD_LEN
    });
    let grown = peak_kb(&node) - before;
    assert!(grown < 44 << 10, "{grown} KiB");
}
