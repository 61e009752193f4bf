//! The client against a server on loopback whose responses each test chooses.

use std::io::{BufRead, BufReader, Read};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::AtomicU32;

use super::*;
use litefs_types::location::StoreAddress;

/// Returns the message for an S3 server's response, which is worded as in `object_store`.
fn message(status: &str, code: &str) -> String {
    let source = format!(
        "Error performing PUT http://127.0.0.1:1/bucket/app/x in 3ms - Server returned non-2xx \
             status code: {status}: <Error><Code>{code}</Code><Message>No.</Message></Error>"
    );
    let (store, source) = ("S3", source.into());
    failed(&object_store::Error::Generic { store, source }).to_string()
}

#[test]
fn a_refusal_for_a_wrong_clock_blames_the_clock_and_not_the_credentials() {
    let skewed = message("403 Forbidden", "RequestTimeTooSkewed");
    let end = "127.0.0.1:1/bucket: RequestTimeTooSkewed: No; set this machine's clock right";
    assert!(skewed.ends_with(end), "{skewed}");
    assert!(message("403 Forbidden", "AccessDenied").contains("check the credentials"));
}

#[test]
fn a_missing_bucket_is_named_with_its_remedy() {
    assert!(message("404 Not Found", "NoSuchBucket").contains("create the bucket"));
}

/// Reads a request, and returns its head in lower case.
fn receive(stream: &TcpStream) -> String {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut head).unwrap() > 2 {}
    let head = head.to_ascii_lowercase();
    let len = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = reader.take(len.map_or(0, |len| len.parse().unwrap()));
    io::copy(&mut body, &mut io::sink()).unwrap();
    head
}

fn open(url: &str) -> Result<Cloud, Error> {
    let StoreAddress::Bucket(bucket) = url.parse::<crate::Location>().unwrap().place().clone()
    else {
        unreachable!("{url} names a bucket")
    };
    let base = AmazonS3Builder::new().with_access_key_id("test");
    Cloud::open_with(&bucket, base.with_secret_access_key("test"))
}

/// Returns a store whose server gives `respond` the head of each request.
fn serve(respond: impl Fn(&str) -> (u16, &'static str) + Send + 'static) -> Cloud {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!(
        "s3://b/x?endpoint=http://{}",
        listener.local_addr().unwrap()
    );
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let (status, body) = respond(&receive(&stream));
            let head = format!(
                "ETag: \"1\"\r\nConnection: close\r\nContent-Length: {}",
                body.len()
            );
            write!(stream, "HTTP/1.1 {status} X\r\n{head}\r\n\r\n{body}").unwrap();
        }
    });
    open(&url).unwrap()
}

#[test]
fn an_error_without_a_body_is_an_ordinary_error() {
    let created = serve(|_| (412, "")).create("a", Bytes::new(), None);
    assert_eq!(created, Err(Error::Exists("a".into())));
    assert!(matches!(
        serve(|_| (503, "")).list("a", ""),
        Err(Error::Store(_))
    ));
}

#[test]
fn each_request_names_its_client() {
    let store = serve(|head| match head.contains("user-agent: litefs/") {
        true => (200, ""),
        false => (403, ""),
    });
    assert_eq!(store.put("a", Bytes::new(), None), Ok(()));
}

#[test]
fn a_bucket_with_object_lock_gets_checksums() {
    let store = serve(|head| match head.contains("x-amz-checksum-sha256: ") {
        true => (200, ""),
        false => (
            400,
            "<Message>Content-MD5 OR x-amz-checksum- HTTP header is required</Message>",
        ),
    });
    assert_eq!(store.create("a", "bytes".into(), None), Ok(()));
}

#[test]
fn an_archived_file_is_unreadable_and_says_why() {
    let store = serve(|_| (403, "<Error><Code>InvalidObjectState</Code></Error>"));
    let error = store.read("a", 0..1).unwrap_err();
    assert!(error.is_unreadable() && error.to_string().contains("archive class"));
}

#[test]
fn a_large_upload_outlasts_more_refusals_than_a_small_one() {
    let refused_count = AtomicU32::new(0);
    let store = serve(move |head| match head {
        _ if head.contains("?uploads") => (200, "<R><UploadId>1</UploadId></R>"),
        _ if head.starts_with("post") => (200, "<R><ETag>1</ETag></R>"),
        _ if head.contains("partnumber=2") && refused_count.fetch_add(1, Ordering::Relaxed) < 6 => {
            (503, "")
        }
        _ => (200, ""),
    });
    let mut upload = store.begin("a", 0, None).unwrap();
    upload.write_all(&vec![0; (5 << 20) + 1]).unwrap();
    assert_eq!(upload.finish(), Ok(()));
}

#[test]
fn a_url_with_a_server_for_its_bucket_is_refused_with_the_remedy() {
    let refusal = open("s3://b.s3.us-west-000.backblazeb2.com/x")
        .err()
        .unwrap();
    assert!(refusal.to_string().contains("?endpoint="), "{refusal}");
}
