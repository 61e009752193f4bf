//! Targets for the messages between nodes.

use bytes::{Buf, BytesMut};
use litefs::db::packed::format::{pack, unpack};
use litefs::db::range::RangeMeta;
use litefs::protocol::epoch_table::EpochTable;
use litefs::rpc::early;
use litefs::rpc::heartbeats::fuzz::{received, sent};
use litefs::stream::frame::{self, FrameError, WireBuf, decode_frame};
use litefs::stream::message::{Message, PagePacker};
use litefs_ltx::{Checksum, Pgno, Txid};

use crate::{MIB, Target, put};

/// An accepted message survives a round trip. Compressed pages may unpack to 8 MiB.
pub const STREAM: Target = Target {
    check: check_stream,
    seeds: frames,
    fixed_bytes: 48 * MIB,
};

/// An accepted range is a valid LTX file, and survives a round trip. Its CRC is the last check, so
/// every change reaches the parser without a repair.
pub const PACKED: Target = Target {
    check: check_packed,
    seeds: || vec![include_bytes!("../../testdata/stream/packed-v1.bin").to_vec()],
    fixed_bytes: MIB,
};

/// An accepted table survives a round trip, and can be continued at any of its TXIDs.
pub const EPOCHS: Target = Target {
    check: check_epochs,
    seeds: || vec![include_bytes!("../../testdata/epochs-v1.bin").to_vec()],
    fixed_bytes: MIB,
};

fn check_epochs(input: &[u8]) -> Option<()> {
    let (body, _) = input.split_last_chunk::<4>()?;
    let (table, covers) =
        EpochTable::decode(&[body, &crc32fast::hash(body).to_be_bytes()].concat())?;
    assert_eq!(
        EpochTable::decode(&table.encode(covers)),
        Some((table.clone(), covers))
    );
    for start in table.starts() {
        let mut next = table.clone();
        next.begin(start.first, Some(covers));
        assert_eq!(next.epoch_at(start.first), table.epoch_at(start.first));
        EpochTable::new(next.starts().to_vec()).unwrap();
    }
    Some(())
}

/// An accepted request or response is accepted again after it was encoded.
pub const RAFT: Target = Target {
    check: check_raft,
    seeds: || {
        include_str!("../seeds/raft.jsonl")
            .lines()
            .map(Vec::from)
            .collect()
    },
    fixed_bytes: MIB,
};

/// The messages of a connection for heartbeats are the same after they were framed again.
pub const HEARTBEATS: Target = Target {
    check: |input| {
        let messages = Some(received(input)).filter(|it| !it.is_empty())?;
        assert_eq!(received(&sent(&messages)), messages);
        Some(())
    },
    seeds: || vec![sent(&["{}", "{}", r#"{"v":1}"#].map(Into::into))],
    fixed_bytes: MIB,
};

/// The body of an early response gives the same data, however it is cut into reads.
pub const EARLY: Target = Target {
    check: |input| {
        let decoded = early::fuzz::decode(input, usize::MAX);
        assert_eq!(early::fuzz::decode(input, 3), decoded);
        decoded.1.then_some(())
    },
    seeds: || vec![b"\x11\0\x02\0\0\x003 5 a%2Edb:12 b:7hi\0\0\x01\0\0\0!".to_vec()],
    fixed_bytes: MIB,
};

/// Senders cut a reason for people at this many characters.
const MAX_WHY_LEN: usize = 2000;

fn frames() -> Vec<Vec<u8>> {
    let mut frames = Vec::new();
    for line in include_str!("../../testdata/stream/v1.txt").lines() {
        let hex = line.split_once(' ').unwrap().1;
        let frame = data_encoding::HEXLOWER.decode(hex.as_bytes()).unwrap();
        if let Some(Message::Pages(batch)) = decode(&frame) {
            let mut out = WireBuf::default();
            PagePacker::default().encode(1, &batch, &mut out);
            frames.push(out.copy_to_bytes(out.remaining()).to_vec());
        }
        frames.push(frame);
    }
    frames
}

fn decode(frame: &[u8]) -> Option<Message> {
    Message::decode(decode_frame(&mut frame.into()).ok()??).ok()
}

fn check_stream(input: &[u8]) -> Option<()> {
    let _ = decode(input);
    let mut frame = BytesMut::from(input);
    let len = u32::try_from(input.len().checked_sub(frame::HEADER_LEN)?).ok()?;
    put(&mut frame, 0, &len.to_le_bytes())?;
    if let Err(FrameError::Damaged { got, .. }) = decode_frame(&mut frame.clone()) {
        put(&mut frame, 8, &got.to_le_bytes())?;
    }
    let message = decode(&frame)?;
    if let Message::PackedPages(packed) = &message {
        let _ = packed.unpack();
    }
    let mut out = WireBuf::default();
    message.encode(1, &mut out);
    let again = decode(&out.copy_to_bytes(out.remaining())).unwrap();
    match &message {
        Message::Stalled { why }
        | Message::Refuse { why }
        | Message::Bye { why }
        | Message::Ask { why, .. }
            if why.len() > MAX_WHY_LEN => {}
        _ => assert_eq!(again, message),
    }
    Some(())
}

fn check_packed(input: &[u8]) -> Option<()> {
    let meta = RangeMeta {
        epoch: 3,
        min_txid: Txid(9),
        max_txid: Txid(9),
        pre: Checksum::new(0x11),
        post: Checksum::new(0x22),
        timestamp_ms: 0,
        commit: u32::MAX,
        page_size: 512,
    };
    let old: Vec<u8> = (0..=255).chain((0..=255).rev()).collect();
    let mut read_old = |pgno: Pgno, page: &mut [u8]| {
        page.copy_from_slice(&old);
        pgno.get().is_multiple_of(2)
    };
    let file = unpack(&meta, input, &mut read_old, &mut |_, _| {}).ok()?;
    litefs_ltx::verify(&file).unwrap();
    let packed = pack(&meta, &file, &mut read_old).unwrap();
    let again = unpack(&meta, &packed, &mut read_old, &mut |_, _| {}).unwrap();
    assert_eq!(again, file);
    Some(())
}

fn check_raft(input: &[u8]) -> Option<()> {
    let once = litefs_consensus::reencode(input)?;
    let twice = litefs_consensus::reencode(&once).unwrap();
    // serde_json may round the last digit of a fraction. No command has one.
    let is_fraction = |pair: &[u8]| pair[0].is_ascii_digit() && b".e".contains(&pair[1]);
    assert!(once == twice || once.windows(2).any(is_fraction));
    Some(())
}
