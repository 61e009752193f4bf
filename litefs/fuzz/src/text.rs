//! Text from clients and from operators.

use std::path::{Component, Path};

use litefs::config::{self, Consistency, Env, Overrides};
use litefs::encryption::Keys;
use litefs::proxy::fuzz::check_headers;
use litefs::proxy::token::{self, Token};
use litefs::security::{Secrets, Tokens};

use crate::{MIB, Target, tempdir};

/// A position in a cookie survives a round trip, and its names stay within the mount.
pub const POSITION_TOKEN: Target = Target {
    check: check_token,
    seeds: || {
        vec![
            "a/b%20c.db:0000000000000005/8000000000000011@2~d:0000000000000001".into(),
            "000000000000000a".into(),
        ]
    },
    fixed_bytes: MIB,
};

/// The headers of a request to the proxy, one a line.
pub const HEADERS: Target = Target {
    check: check_request,
    seeds: || {
        vec![
        "host:a:80\ncookie:a=b; __txid_1=\"a:0000000000000001\"\nlitefs-consistency:bounded=1m2.5s".into(),
        "host:a\nconnection:upgrade, x, cookie\nx:1\nupgrade:websocket\nte:trailers\ncookie:a=b".into(),
        "host:[::1]\ncontent-length:1\nx-forwarded-proto:https\nforwarded:for=a".into(),
        "host:a\ntraceparent:00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".into(),
    ]
    },
    fixed_bytes: MIB,
};

/// The files of a project, as `litefs init` reads them.
pub const PROJECT: Target = Target {
    check: |input| {
        litefs_init::fuzz(input);
        Some(())
    },
    seeds: || {
        vec![
            "ARG V=1\nFROM a:$V AS b\nENV A=\"x y\" \\\n B=${A:-z}\nFROM b\nUSER app\nEXPOSE 80/tcp\nCMD [\"a\"]".into(),
            include_str!("../seeds/config.yml").into(),
        ]
    },
    fixed_bytes: 32 * MIB,
};

/// The price file of `litefs cost`. An accepted one has a default machine and a default store.
pub const PRICES: Target = Target {
    check: |input| {
        let prices = litefs_cost::Prices::parse(str::from_utf8(input).ok()?).ok()?;
        litefs_cost::Choices::default().check(&prices).unwrap();
        Some(())
    },
    seeds: || vec![litefs_cost::BUILT_IN_PRICES.into()],
    fixed_bytes: 32 * MIB,
};

/// litefs.yml is accepted, or refused with a message that names it.
pub const CONFIG: Target = Target {
    check: check_config,
    seeds: || {
        let short = include_str!("../seeds/config.yml");
        let marked = format!("\u{feff}{short}");
        let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        vec![
            include_str!("../../../docs/reference/litefs.example.yml").into(),
            short.into(),
            utf16,
            "lease: {type: raft}\notlp: {endpoint: 'http://c:4318', headers: 'a=b%2C,c=d'}".into(),
        ]
    },
    fixed_bytes: 32 * MIB,
};

/// Files of secrets, tokens and keys mean the same with the line ends of Windows.
pub const CREDENTIALS: Target = Target {
    check: check_credentials,
    seeds: || {
        let hex = "0123456789abcdef".repeat(4);
        [
            format!("# note\n{hex}\n"),
            format!("none\n{hex}"),
            format!("ci read sha256:{hex}\n"),
        ]
        .map(Vec::from)
        .to_vec()
    },
    fixed_bytes: MIB,
};

fn check_token(input: &[u8]) -> Option<()> {
    let token = Token::parse(str::from_utf8(input).ok()?, Some(&"only".parse().unwrap())).ok()?;
    for (name, _) in token.iter() {
        let mut parts = Path::new(name.as_str()).components();
        assert!(
            parts.all(|part| matches!(part, Component::Normal(_))),
            "{name}"
        );
    }
    let text = token.to_text();
    assert!(
        text.bytes()
            .all(|b| b.is_ascii_graphic() && !b"\",;\\".contains(&b))
    );
    // Escaping may make the text longer than the input.
    if text.len() <= token::MAX_LEN {
        assert_eq!(Token::parse(&text, None).unwrap(), token);
    }
    Some(())
}

fn check_request(input: &[u8]) -> Option<()> {
    let mut headers = Vec::new();
    for line in input.split(|b| *b == b'\n').take(100) {
        let mut parts = line.splitn(2, |b| *b == b':');
        let (name, value) = (parts.next()?, parts.next()?);
        if let Ok(level) = String::from_utf8_lossy(value).parse::<Consistency>() {
            level.to_string().parse::<Consistency>().unwrap();
        }
        headers.push((name.try_into().ok()?, value.try_into().ok()?));
    }
    check_headers(headers).then_some(())
}

fn check_config(input: &[u8]) -> Option<()> {
    let dir = tempdir();
    let path = dir.path().join("litefs.yml");
    std::fs::write(&path, input).unwrap();
    let env = Env::new([("REGION".into(), "ams".into())], "node1".into());
    let Err(error) = config::load(Some(&path), &Overrides::default(), &env) else {
        return Some(());
    };
    assert!(litefs::base::chain(&error).contains("litefs.yml"));
    None
}

fn check_credentials(input: &[u8]) -> Option<()> {
    let key = |bytes: &[u8]| Keys::parse(bytes).ok().map(|keys| format!("{keys:?}"));
    let keys = key(input);
    let text = str::from_utf8(input)
        .ok()
        .filter(|text| !text.contains(['\0', '\u{feff}']))?;
    let windows = format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"));
    let tokens = Tokens::parse(text).ok();
    let decoded = config::decode_text(windows.as_bytes()).unwrap();
    assert_eq!(tokens, Tokens::parse(&decoded).ok());
    assert!(Secrets::parse(text).ok() == Secrets::parse(&decoded).ok());
    assert_eq!(keys, key(windows.as_bytes()));
    (keys.is_some() || tokens.is_some()).then_some(())
}
