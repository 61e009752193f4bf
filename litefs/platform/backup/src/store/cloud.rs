//! A store in a bucket of S3, Google Cloud Storage or Azure, through `object_store`.

use std::io::{self, Write};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, BackoffConfig, GetOptions, MultipartUpload, ObjectStore, PutMode,
    PutOptions, PutPayloadMut, RetryConfig,
};
use tokio::runtime::Runtime;

use self::variables::Variables;
use super::http::Http;
use super::{Entry, Files, PAGE_COUNT, Store, Traffic, Upload};
use crate::error::chain;
use crate::{Error, show_time};
use litefs_types::location::{Bucket, Service, endpoint};

/// S3 takes no smaller part of an upload, and 10,000 parts at most. R2 wants equal parts.
const MIN_PART_LEN: u64 = 5 << 20;
const PART_COUNT: u64 = 9000;
/// A store's explanation is cut to so many characters.
const MAX_ERROR_LEN: usize = 600;
/// Litestream's URLs may have a server after the bucket's name (`s3/replica_client.go`).
const SERVERS: [&str; 3] = [
    ".amazonaws.com",
    ".backblazeb2.com",
    ".digitaloceanspaces.com",
];

/// Two clients of one bucket. `object_store` fixes the number of retries when it builds a client.
#[derive(Clone)]
struct Clients {
    /// Gives up within about a second of refusals, so that an outage shows soon.
    quick: Arc<dyn ObjectStore>,
    /// For the parts of a large upload, which is lost as a whole if one part fails.
    patient: Arc<dyn ObjectStore>,
}

#[derive(Clone)]
pub(super) struct Cloud {
    plain: Clients,
    /// S3 refuses a write without a checksum if the bucket has a default retention (Object Lock).
    /// Some other servers refuse the checksum, so it is sent only after such a refusal.
    with_checksums: Option<Clients>,
    needs_checksums: Arc<AtomicBool>,
    service: Service,
    path: String,
    http: Http,
    runtime: &'static Runtime,
}

/// Returns the runtime whose one thread serves all connections to stores. It is not the node's, so
/// TLS for a large upload delays no heartbeat.
fn runtime() -> Result<&'static Runtime, Error> {
    static RUNTIME: OnceLock<io::Result<Runtime>> = OnceLock::new();
    let build = || {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        (builder
            .worker_threads(1)
            .thread_name("backup-io")
            .enable_all())
        .build()
    };
    let runtime = RUNTIME.get_or_init(build).as_ref();
    runtime.map_err(|error| Error::Local(format!("start a thread: {error}")))
}

/// Returns the text of an error, without credentials.
fn text_of(error: &object_store::Error) -> String {
    Variables::of_process().hide(&chain(error))
}

fn settings<K: std::str::FromStr>(provider: &str) -> impl Iterator<Item = (K, String)> {
    Variables::of_process().settings(provider).into_iter()
}

fn s3(bucket: &Bucket, base: AmazonS3Builder) -> Result<AmazonS3Builder, String> {
    use AmazonS3ConfigKey::{AccessKeyId, Endpoint, Region, S3Endpoint, S3Express};
    let set = |builder: AmazonS3Builder, (key, value)| builder.with_config(key, value);
    let mut builder = settings("AWS_").fold(base, set);
    let server = (bucket.endpoint.clone())
        .or_else(|| builder.get_config_value(&S3Endpoint))
        .or_else(|| builder.get_config_value(&Endpoint));
    if server.is_none() && SERVERS.iter().any(|end| bucket.name.ends_with(end)) {
        return Err(format!(
            "{} names a server, and not a bucket: write s3://BUCKET/PATH?endpoint=https://HOST",
            bucket.name
        ));
    }
    if let Some(server) = server {
        // Without keys the client asks the metadata service of Amazon's machines.
        if builder.get_config_value(&AccessKeyId).is_none() && !server.contains(".amazonaws.com") {
            return Err(
                "set LITEFS_BACKUP_AWS_ACCESS_KEY_ID and LITEFS_BACKUP_AWS_SECRET_ACCESS_KEY"
                    .into(),
            );
        }
        builder = builder.with_config(S3Endpoint, endpoint(&server)?);
    }
    if let Some(region) = &bucket.region {
        builder = builder.with_config(Region, region);
    }
    if bucket.name.ends_with("--x-s3") {
        return Err("S3 Express does not list files in order: use an ordinary bucket".into());
    }
    Ok((builder.with_config(S3Express, "false")).with_bucket_name(&bucket.name))
}

fn azure(bucket: &Bucket) -> Result<MicrosoftAzureBuilder, String> {
    use AzureConfigKey::{AccessKey, ClientId, Endpoint, SasKey, Token};
    let set = |builder: MicrosoftAzureBuilder, (key, value)| builder.with_config(key, value);
    let mut builder = settings("AZURE_").fold(MicrosoftAzureBuilder::new(), set);
    if let Some(account) = &bucket.account {
        builder = builder.with_account(account);
    }
    if let Some(endpoint) = &bucket.endpoint {
        builder = builder.with_endpoint(endpoint.clone());
    }
    // Without credentials the client would ask Azure's metadata service, and send its token there.
    let is_foreign = |server: String| !server.contains(".windows.net");
    let has_credentials = [AccessKey, SasKey, Token, ClientId]
        .iter()
        .any(|key| builder.get_config_value(key).is_some());
    if builder.get_config_value(&Endpoint).is_some_and(is_foreign) && !has_credentials {
        return Err("set LITEFS_BACKUP_AZURE_STORAGE_ACCOUNT_KEY".into());
    }
    Ok(builder.with_container_name(&bucket.name))
}

fn google(bucket: &Bucket) -> GoogleCloudStorageBuilder {
    use GoogleConfigKey::{ApplicationCredentials, ServiceAccount, ServiceAccountKey};
    let set = |builder: GoogleCloudStorageBuilder, (key, value): (_, String)| match key {
        // These name a file. A platform's secrets can only hold that file's text.
        ApplicationCredentials | ServiceAccount if value.starts_with('{') => {
            builder.with_config(ServiceAccountKey, value)
        }
        _ => builder.with_config(key, value),
    };
    let builder = settings("GOOGLE_").fold(GoogleCloudStorageBuilder::new(), set);
    builder.with_bucket_name(&bucket.name)
}

impl Clients {
    fn new<S: ObjectStore>(
        build: impl Fn(RetryConfig) -> object_store::Result<S>,
    ) -> Result<Clients, Error> {
        // Each pause is drawn between the first one and twice the last (`client/backoff.rs` of
        // `object_store`). So only a high count makes the timeout the limit.
        let client = |first_ms, max_retries, seconds| {
            let backoff = BackoffConfig {
                init_backoff: Duration::from_millis(first_ms),
                max_backoff: Duration::from_secs(4),
                base: 2.0,
            };
            let built = build(RetryConfig {
                backoff,
                max_retries,
                retry_timeout: Duration::from_secs(seconds),
            });
            built.map_err(|error| Error::Refused(text_of(&error)))
        };
        Ok(Clients {
            quick: Arc::new(client(50, 5, 40)?),
            patient: Arc::new(client(250, 1000, 120)?),
        })
    }
}

impl Cloud {
    pub(super) fn open(bucket: &Bucket) -> Result<Cloud, Error> {
        Cloud::open_with(bucket, AmazonS3Builder::new())
    }

    /// `base` has the settings for S3 that the environment lacks.
    fn open_with(bucket: &Bucket, base: AmazonS3Builder) -> Result<Cloud, Error> {
        let http = Http::new()?;
        macro_rules! build {
            ($builder:expr) => {{
                let builder = $builder.with_http_connector(http.clone());
                Clients::new(|retry| builder.clone().with_retry(retry).build())?
            }};
        }
        let (plain, with_checksums) = match bucket.service {
            Service::S3 => {
                let builder = s3(bucket, base).map_err(Error::Refused)?;
                let checked = builder.clone().with_checksum_algorithm(Checksum::SHA256);
                (build!(builder), Some(build!(checked)))
            }
            Service::Azure => (build!(azure(bucket).map_err(Error::Refused)?), None),
            Service::Google => (build!(google(bucket)), None),
        };
        Ok(Cloud {
            plain,
            with_checksums,
            needs_checksums: Arc::default(),
            service: bucket.service,
            path: bucket.path.clone(),
            http,
            runtime: runtime()?,
        })
    }

    fn clients(&self) -> &Clients {
        let is_needed = self.needs_checksums.load(Ordering::Relaxed);
        (self.with_checksums.as_ref().filter(|_| is_needed)).unwrap_or(&self.plain)
    }

    fn path(&self, key: &str) -> Result<Path, Error> {
        Path::parse(format!("{}/{key}", self.path))
            .map_err(|_| Error::Local(format!("{key:?} cannot name a file in a bucket")))
    }

    /// Litestream reads a file's time from this metadata. Azure allows no hyphen in its name.
    fn time(&self, time_ms: Option<i64>) -> Attributes {
        let name = match self.service {
            Service::Azure => "litestreamtimestamp",
            _ => "litestream-timestamp",
        };
        let time = time_ms.map(|ms| (Attribute::Metadata(name.into()), show_time(ms)));
        Attributes::from_iter(time)
    }

    fn write(
        &self,
        key: &str,
        bytes: object_store::PutPayload,
        time_ms: Option<i64>,
        mode: PutMode,
    ) -> Result<(), Error> {
        let options = PutOptions {
            mode,
            attributes: self.time(time_ms),
            ..PutOptions::default()
        };
        let path = self.path(key)?;
        let put = || {
            let put = self
                .clients()
                .quick
                .put_opts(&path, bytes.clone(), options.clone());
            self.runtime.block_on(put)
        };
        let (had_checksums, mut written) = (self.needs_checksums.load(Ordering::Relaxed), put());
        if !had_checksums && written.as_ref().is_err_and(asks_for_checksum) {
            self.needs_checksums.store(true, Ordering::Relaxed);
            written = put();
        }
        match written {
            Ok(_) => Ok(()),
            Err(
                object_store::Error::AlreadyExists { .. }
                | object_store::Error::Precondition { .. },
            ) => Err(Error::Exists(key.to_owned())),
            Err(error) => Err(failed(&error)),
        }
    }
}

/// Amazon's refusal reads "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object
/// requests with Object Lock parameters" (issue 190 of apache/arrow-rs-object-store).
fn asks_for_checksum(error: &object_store::Error) -> bool {
    chain(error).to_ascii_lowercase().contains("content-md5")
}

/// Returns whether an object must be brought back from an archive before it can be read. The codes
/// are those of S3's GetObject and of Azure's Get Blob.
fn is_archived(error: &object_store::Error) -> bool {
    let text = chain(error);
    text.contains("InvalidObjectState") || text.contains("BlobArchived")
}

/// Shortens the error of a request to its cause, and adds what to do where that is known.
fn failed(error: &object_store::Error) -> Error {
    let text = text_of(error);
    let tag = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        rest.split(['<', '\n']).next()
    };
    // `object_store` writes "Error performing METHOD URL in TIME, ... - CAUSE".
    let request = text.split_once("Error performing ").map(|(_, rest)| rest);
    let url = request.and_then(|rest| rest.split_once("://")?.1.split([' ', '?']).next());
    // The server and the bucket.
    let server = url.map(|url| Vec::from_iter(url.split('/').take(2)).join("/"));
    let cause = request.and_then(|rest| Some(rest.split_once(" - ")?.1));
    let cause = match (tag("Code"), tag("Message")) {
        (Some(code), Some(message)) => format!("{code}: {message}"),
        _ => cause.unwrap_or(&text).to_owned(),
    };
    let advice = match () {
        () if cause.contains("NoSuchBucket") || cause.contains("ContainerNotFound") => {
            "; create the bucket, or correct its name"
        }
        () if cause.contains("RequestTimeTooSkewed") => "; set this machine's clock right",
        () if text.contains("403 Forbidden") || text.contains("401 Unauthorized") => {
            "; check the credentials in the environment, and that they may list, read, write and \
             delete in the bucket"
        }
        () if text.contains("redirect") || cause.contains("region") => {
            "; add ?region=REGION with the bucket's region to its URL"
        }
        () if text.contains("InvalidContentType") => {
            "; if the server has no TLS, begin the endpoint with http://"
        }
        () if text.contains("169.254.") || text.contains("metadata.google") => {
            "; put the store's credentials into the environment"
        }
        () => "",
    };
    let words = Vec::from_iter(cause.split_whitespace()).join(" ");
    let cause = String::from_iter(words.chars().take(MAX_ERROR_LEN));
    let server = server.as_deref().unwrap_or("the store");
    Error::Store(format!(
        "{server}: {}{advice}",
        cause.trim_end_matches(['.', ':'])
    ))
}

impl Files for Cloud {
    fn has_s3_layout(&self) -> bool {
        self.service == Service::S3
    }

    fn list(&self, folder: &str, after: &str) -> Result<Vec<Entry>, Error> {
        let prefix = self.path(folder)?;
        let mut objects = match after {
            "" => self.clients().quick.list(Some(&prefix)),
            _ => (self.clients().quick)
                .list_with_offset(Some(&prefix), &self.path(&format!("{folder}/{after}"))?),
        };
        let mut found = Vec::new();
        self.runtime.block_on(async {
            while found.len() < PAGE_COUNT
                && let Some(object) = objects.try_next().await.map_err(|error| failed(&error))?
            {
                let name = object.location.as_ref().strip_prefix(prefix.as_ref());
                let name = name.and_then(|name| name.strip_prefix('/'));
                if let Some(name) = name.filter(|name| !name.contains('/') && *name > after) {
                    found.push(Entry {
                        name: name.to_owned(),
                        len: object.size,
                        modified_ms: object.last_modified.timestamp_millis(),
                    });
                }
            }
            Ok::<(), Error>(())
        })?;
        found.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(found)
    }

    fn read(&self, key: &str, range: Range<u64>) -> Result<Bytes, Error> {
        let path = self.path(key)?;
        let options = GetOptions {
            range: Some(range.into()),
            ..GetOptions::default()
        };
        let read = self.runtime.block_on(async {
            let response = self.clients().quick.get_opts(&path, options).await?;
            let len = usize::try_from(response.range.end - response.range.start).unwrap_or(0);
            let (mut bytes, mut body) = (BytesMut::with_capacity(len), response.into_stream());
            while let Some(part) = body.try_next().await? {
                bytes.extend_from_slice(&part);
            }
            Ok(bytes.freeze())
        });
        match read {
            Err(object_store::Error::NotFound { .. }) => Err(Error::Missing(key.to_owned())),
            Err(error) if is_archived(&error) => Err(Error::Refused(format!(
                "the backup's file {key} is in an archive class, and cannot be read: remove the \
                 bucket's lifecycle rule that archives it, and bring the file back with the \
                 store's own tools"
            ))),
            // The file is shorter than its listing or its first part said.
            Err(error) if chain(&error).contains("416 Range Not Satisfiable") => Ok(Bytes::new()),
            read => read.map_err(|error| failed(&error)),
        }
    }
}

impl Store for Cloud {
    fn create(&self, key: &str, bytes: Bytes, time_ms: Option<i64>) -> Result<(), Error> {
        self.write(key, bytes.into(), time_ms, PutMode::Create)
    }

    fn put(&self, key: &str, bytes: Bytes, time_ms: Option<i64>) -> Result<(), Error> {
        self.write(key, bytes.into(), time_ms, PutMode::Overwrite)
    }

    fn begin(&self, key: &str, len: u64, time_ms: Option<i64>) -> Result<Box<dyn Upload>, Error> {
        let part_len = usize::try_from(MIN_PART_LEN.max(len / PART_COUNT));
        Ok(Box::new(Parts {
            cloud: self.clone(),
            key: key.to_owned(),
            time_ms,
            part_len: part_len.map_err(|error| Error::Local(error.to_string()))?,
            part: new_part(),
            upload: None,
        }))
    }

    fn delete(&self, keys: &[String]) -> Result<(), Error> {
        let paths: Vec<Path> = (keys.iter().map(|key| self.path(key))).collect::<Result<_, _>>()?;
        let mut results = (self.clients().quick).delete_stream(stream::iter(paths).map(Ok).boxed());
        while let Some(result) = self.runtime.block_on(results.next()) {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(failed(&error)),
            }
        }
        Ok(())
    }

    fn folders(&self) -> Result<Vec<String>, Error> {
        let top = Path::parse(&self.path).map_err(|error| Error::Local(error.to_string()))?;
        let listed = self
            .runtime
            .block_on(self.clients().quick.list_with_delimiter(Some(&top)));
        let folders = listed.map_err(|error| failed(&error))?.common_prefixes;
        Ok(folders
            .iter()
            .filter_map(|path| Some(path.filename()?.to_owned()))
            .collect())
    }

    fn traffic(&self) -> Traffic {
        *self.http.traffic.lock()
    }
}

/// An upload in parts. A file that is smaller than one part takes one request.
struct Parts {
    cloud: Cloud,
    key: String,
    time_ms: Option<i64>,
    part_len: usize,
    part: PutPayloadMut,
    upload: Option<Box<dyn MultipartUpload>>,
}

fn new_part() -> PutPayloadMut {
    PutPayloadMut::new().with_block_size(64 << 10)
}

impl Parts {
    fn send_part(&mut self) -> Result<(), Error> {
        let part = std::mem::replace(&mut self.part, new_part()).freeze();
        let (path, options) = (self.cloud.path(&self.key)?, self.cloud.time(self.time_ms));
        let sent = self.cloud.runtime.block_on(async {
            let upload = match self.upload.take() {
                Some(upload) => upload,
                None => {
                    (self
                        .cloud
                        .clients()
                        .patient
                        .put_multipart_opts(&path, options.into()))
                    .await?
                }
            };
            self.upload.insert(upload).put_part(part).await
        });
        sent.map_err(|error| failed(&error))
    }
}

impl Write for Parts {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.part.content_length() == self.part_len {
            self.send_part().map_err(io::Error::other)?;
        }
        let len = bytes.len().min(self.part_len - self.part.content_length());
        self.part.extend_from_slice(&bytes[..len]);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for Parts {
    fn finish(mut self: Box<Self>) -> Result<(), Error> {
        if self.upload.is_none() {
            let bytes = std::mem::take(&mut self.part).freeze();
            return (self.cloud).write(&self.key, bytes, self.time_ms, PutMode::Overwrite);
        }
        self.send_part()?;
        if let Some(upload) = &mut self.upload {
            (self.cloud.runtime.block_on(upload.complete())).map_err(|error| failed(&error))?;
        }
        self.upload = None;
        Ok(())
    }
}

impl Drop for Parts {
    fn drop(&mut self) {
        if let Some(mut upload) = self.upload.take() {
            // If this fails too, the parts stay until a rule of the bucket removes them.
            self.cloud
                .runtime
                .spawn(async move { upload.abort().await });
        }
    }
}

#[cfg(test)]
mod tests;
mod variables;
