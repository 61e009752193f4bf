//! Encrypted files: a header, then chunks that are authenticated one by one.
//!
//! The nonce of a chunk is its index, and only the last chunk is short. So a reader notices chunks
//! that were moved, and a file that was cut or extended.

use std::io::{self, ErrorKind, Read, Write};

use ring::aead::{Aad, LessSafeKey};

use super::{Key, KeyId, SALT_LEN, TAG_LEN, new_salt, nonce};

/// Length of the header of an encrypted file.
pub const HEADER_LEN: usize = CRC_OFFSET + 4;
/// Length of a chunk before encryption. Only the last chunk of a file is shorter.
pub const CHUNK_LEN: usize = 64 << 10;
const MAGIC: &[u8; 8] = b"litefsen";
const VERSION: [u8; 4] = 1_u32.to_be_bytes();
const ID_OFFSET: usize = 12;
const SALT_OFFSET: usize = 20;
const CRC_OFFSET: usize = SALT_OFFSET + SALT_LEN;

/// Returns how long a file is once it is encrypted.
#[must_use]
pub fn encrypted_len(plain_len: u64) -> u64 {
    let chunk_count = plain_len / CHUNK_LEN as u64 + 1;
    plain_len.saturating_add(HEADER_LEN as u64 + chunk_count * TAG_LEN as u64)
}

/// Returns where a chunk begins in an encrypted file.
#[must_use]
pub fn chunk_offset(index: u64) -> u64 {
    (index.saturating_mul((CHUNK_LEN + TAG_LEN) as u64)).saturating_add(HEADER_LEN as u64)
}

/// Returns the key of the file that begins with these bytes; `None` if it is not encrypted.
///
/// # Errors
/// `InvalidData` for a damaged header. Its CRC keeps damage from looking like another key.
pub fn file_key(head: &[u8]) -> io::Result<Option<KeyId>> {
    if !head.starts_with(MAGIC) {
        return Ok(None);
    }
    if head.len() < HEADER_LEN
        || head[CRC_OFFSET..HEADER_LEN] != crc32fast::hash(&head[..CRC_OFFSET]).to_be_bytes()
    {
        return Err(invalid(
            "the header of the encrypted file is damaged".into(),
        ));
    }
    if head[MAGIC.len()..ID_OFFSET] != VERSION {
        return Err(invalid(
            "a later version of litefs encrypted the file".into(),
        ));
    }
    Ok(head[ID_OFFSET..].first_chunk().copied().map(KeyId))
}

/// Returns the content of a file that is encrypted if there is a key.
///
/// # Errors
/// As [`Reader::new`].
pub fn plaintext<'a>(
    key: Option<Key>,
    file: impl Read + Send + 'a,
) -> io::Result<Box<dyn Read + Send + 'a>> {
    Ok(match key {
        Some(key) => Box::new(Reader::new(&key, file)?),
        None => Box::new(file),
    })
}

fn invalid(why: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}

impl Key {
    /// Encrypts a file in memory.
    ///
    /// # Errors
    /// The kernel gives no random bytes.
    pub fn encrypt_file(&self, plain: &[u8]) -> io::Result<Vec<u8>> {
        let len = usize::try_from(encrypted_len(plain.len() as u64)).map_err(io::Error::other)?;
        let mut writer = Writer::new(self, Vec::with_capacity(len))?;
        writer.write_all(plain)?;
        writer.finish()
    }

    /// Decrypts a file in memory.
    ///
    /// # Errors
    /// `InvalidData`: it is damaged, or of another key.
    pub fn decrypt_file(&self, stored: &[u8]) -> io::Result<Vec<u8>> {
        let mut plain = Vec::with_capacity(stored.len());
        Reader::new(self, stored)?.read_to_end(&mut plain)?;
        Ok(plain)
    }
}

/// Encrypts a file. It is whole after [`finish`](Writer::finish), and useless after an error.
pub struct Writer<W> {
    out: W,
    cipher: LessSafeKey,
    chunk: Vec<u8>,
    chunk_index: u64,
}

impl<W: Write> Writer<W> {
    /// Writes the header.
    ///
    /// # Errors
    /// Those of `out`, or the kernel gives no random bytes.
    pub fn new(key: &Key, mut out: W) -> io::Result<Writer<W>> {
        let salt = new_salt()?;
        let mut head = [&MAGIC[..], &VERSION, &key.id().0, &salt].concat();
        head.extend(crc32fast::hash(&head).to_be_bytes());
        out.write_all(&head)?;
        Ok(Writer {
            out,
            cipher: key.cipher(b"file", &salt),
            chunk: Vec::with_capacity(CHUNK_LEN + TAG_LEN),
            chunk_index: 0,
        })
    }

    /// Writes the last chunk, which may be empty.
    ///
    /// # Errors
    /// Those of `out`.
    pub fn finish(mut self) -> io::Result<W> {
        self.write_chunk()?;
        Ok(self.out)
    }

    fn write_chunk(&mut self) -> io::Result<()> {
        let nonce = nonce(self.chunk_index);
        self.chunk_index += 1;
        self.cipher
            .seal_in_place_append_tag(nonce, Aad::empty(), &mut self.chunk)
            .map_err(|_| io::Error::other("the chunk is too long to encrypt"))?;
        let written = self.out.write_all(&self.chunk);
        self.chunk.clear();
        written
    }
}

impl<W: Write> Write for Writer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(CHUNK_LEN - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..len]);
        if self.chunk.len() == CHUNK_LEN {
            self.write_chunk()?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Decrypts a file. It returns only authenticated bytes, and `InvalidData` at damage.
pub struct Reader<R> {
    input: R,
    cipher: LessSafeKey,
    chunk: io::Cursor<Vec<u8>>,
    /// `None` after the last chunk.
    next_index: Option<u64>,
}

impl<R: Read> Reader<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// Those of `input`; `InvalidData` if the header is damaged or names another key.
    pub fn new(key: &Key, mut input: R) -> io::Result<Reader<R>> {
        let mut head = Vec::new();
        (&mut input)
            .take(HEADER_LEN as u64)
            .read_to_end(&mut head)?;
        if file_key(&head)? != Some(key.id()) {
            return Err(invalid(format!(
                "the file is not encrypted with key {}",
                key.id()
            )));
        }
        Ok(Reader {
            input,
            cipher: key.cipher(b"file", &head[SALT_OFFSET..CRC_OFFSET]),
            chunk: io::Cursor::default(),
            next_index: Some(0),
        })
    }

    /// Makes a new reader take the bytes after the header as those from a later chunk on.
    #[must_use]
    pub fn at_chunk(mut self, index: u64) -> Reader<R> {
        self.next_index = Some(index);
        self
    }

    fn read_chunk(&mut self, index: u64) -> io::Result<()> {
        let mut chunk = std::mem::take(&mut self.chunk).into_inner();
        chunk.clear();
        (&mut self.input)
            .take((CHUNK_LEN + TAG_LEN) as u64)
            .read_to_end(&mut chunk)?;
        self.cipher
            .open_in_place(nonce(index), Aad::empty(), &mut chunk)
            .map_err(|_| invalid(format!("chunk {index} of the encrypted file is damaged")))?;
        chunk.truncate(chunk.len() - TAG_LEN);
        self.next_index = (chunk.len() == CHUNK_LEN).then_some(index + 1);
        self.chunk = io::Cursor::new(chunk);
        Ok(())
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().len() as u64
            && let Some(index) = self.next_index
        {
            self.read_chunk(index)?;
        }
        self.chunk.read(out)
    }
}
