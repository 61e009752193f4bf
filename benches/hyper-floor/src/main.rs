//! `hyper-floor PORT PROGRAM_PORT`: passes requests to a program, on one thread.
//!
//! Like litefs, it keeps the spelling of header names. It reads no header, adds none, and has no
//! limits or timeouts. Each client has its own connection to the program.
//!
//! With the arguments of `write_floor primary`, it also replicates a commit for each request.

mod primary;

use std::error::Error;
use std::net::Ipv4Addr;

use hyper::service::service_fn;
use hyper::{client, server};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

type Failure = Box<dyn Error + Send + Sync>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let (port, program_port, commits) = match &words[..] {
        [port, program_port] => (port, program_port, false),
        [role, port, dir, program_port, first, second] if role == "primary" => {
            primary::begin(dir, first, second)?;
            (port, program_port, true)
        }
        _ => return Err("usage: see the top of main.rs".into()),
    };
    let program_port = program_port.parse()?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port.parse()?)).await?;
    println!("listening");
    loop {
        // The client reports a failure.
        tokio::spawn(serve(listener.accept().await?.0, program_port, commits));
    }
}

async fn serve(client: TcpStream, program_port: u16, commits: bool) -> Result<(), Failure> {
    let program = TcpStream::connect((Ipv4Addr::LOCALHOST, program_port)).await?;
    client.set_nodelay(true)?;
    program.set_nodelay(true)?;
    let (sender, connection) = client::conn::http1::Builder::new()
        .preserve_header_case(true)
        .handshake(TokioIo::new(program))
        .await?;
    tokio::spawn(connection);
    let sender = &Mutex::new(sender);
    let service = service_fn(|request| async move {
        let mut sender = sender.lock().await;
        sender.ready().await?;
        let response = sender.send_request(request).await;
        if commits {
            primary::floor_commit();
        }
        response
    });
    let serving = server::conn::http1::Builder::new()
        .preserve_header_case(true)
        .serve_connection(TokioIo::new(client), service);
    Ok(serving.await?)
}
