//! The parsers and the quoting, by example and by property.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::quote;
use crate::read::dockerfile::Dockerfile;
use crate::read::{executable, words};

#[test]
fn a_dockerfile_runs_what_docker_would_run() {
    for (text, wanted) in [
        ("FROM a\nCMD [\"x\"]\nFROM b\nCMD y 'z z'", "y|z z"),
        (
            "FROM a AS Base\nENTRYPOINT [\"x\"]\nFROM c\nfrom base\ncmd [\"y\"]",
            "x|y",
        ),
        ("FROM a AS b\nCMD [\"y\"]\nFROM b\nENTRYPOINT [\"x\"]", "x"),
        ("FROM a\nCMD [\"y\"]\nENTRYPOINT x", "x"),
        (
            "FROM a\nCMD x \\\n# no\n\n  -p $PORT",
            "/bin/sh|-c|exec x   -p $PORT",
        ),
        (
            "FROM a\nSHELL [\"bash\", \"-c\"]\nCMD x && y",
            "bash|-c|x && y",
        ),
        ("FROM a\nCMD A=1 x", "/bin/sh|-c|A=1 x"),
        ("# escape=`\nFROM a\nCMD x `\n y", "x|y"),
        ("FROM a\nCMD x\nRUN <<-'END' cat\nCMD y\nEND", "x"),
    ] {
        assert_eq!(
            Dockerfile::parse("", text).command(None).join("|"),
            wanted,
            "{text}"
        );
    }
}

#[test]
fn a_stop_time_is_read_as_compose_fly_and_systemd_write_it() {
    for text in ["90", " \"90s\"", "'1m30s'", "1min 30sec", "1.5m", "90500ms"] {
        assert_eq!(words::seconds(text), Some(90), "{text}");
    }
    for text in ["", "0", "infinity", "18446744073709551615s1000ms"] {
        assert_eq!(words::seconds(text), None, "{text}");
    }
}

#[test]
fn a_dockerfile_expands_its_variables() {
    let text = "ARG BASE=scratch U=app\nFROM --platform=x ${BASE}\nARG U\nENV DIR /a b\n\
        ENV P=${N:-81} F=\"$DIR/c\" G='$DIR'\nUSER $U\nEXPOSE $P/tcp 53/udp";
    let file = Dockerfile::parse("", text);
    let values: Vec<&str> = file.stage.env.iter().map(|it| it.1.as_str()).collect();
    assert_eq!(values, ["/a b", "81", "/a b/c", "$DIR"]);
    assert!(!file.has_shell());
    assert_eq!(
        (file.stage.user.unwrap(), file.stage.ports),
        ("app".into(), vec![81])
    );
}

#[test]
fn an_executable_must_be_static_and_for_x86_64() {
    let mut elf = [0; 120];
    elf[..6].copy_from_slice(b"\x7fELF\x02\x01");
    (elf[18], elf[32], elf[54], elf[56], elf[64]) = (62, 64, 56, 1, 1);
    assert_eq!(executable::flaw(&elf), None);
    elf[64] = 3;
    assert_eq!(executable::flaw(&elf), Some("is not static"));
    elf[18] = 183;
    assert_eq!(executable::flaw(&elf), Some("is not for x86-64 Linux"));
}

const PIECES: &str = "FROM |ENV |ARG |CMD |ENTRYPOINT |COPY |<<A|A|é|=| |\n|\n|\\|\"|'|$|${|}|\
    [|]|#|a.db|sqlite:|join(|__dirname|env(|PORT|.listen(|lease:|services:|  |: |[http_service]|\
    # litefs init: begin\n|# litefs init: end\n";

fn piece() -> impl Strategy<Value = &'static str> {
    prop::sample::select(PIECES.split('|').collect::<Vec<_>>())
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_text_makes_a_parser_panic(
        pieces in prop::collection::vec(piece(), 0..60),
        bytes in prop::collection::vec(any::<u8>(), 0..80),
    ) {
        crate::fuzz(pieces.concat().as_bytes());
        crate::fuzz(&[b"\x7fELF\x02\x01............\x3e\0", &bytes[..]].concat());
    }

    #[test]
    fn text_stays_text_in_yaml(text in "(?s).{0,20}") {
        prop_assert_eq!(yaml_serde::from_str::<String>(&quote::yaml(&text)).unwrap(), text);
    }

    #[test]
    fn text_stays_text_in_a_dockerfile(text in "[ -~é]{0,12}") {
        let file = Dockerfile::parse("", &format!("FROM a\nENV A={}", quote::shell(&text)));
        prop_assert_eq!(&file.stage.env[0].1, &text);
    }

    #[test]
    fn arguments_stay_arguments(rest in prop::collection::vec("[ -~\né]{0,6}", 0..4)) {
        let all = [vec!["app".to_owned()], rest].concat();
        prop_assert_eq!(words::of_shell_line(&quote::shell_line(&all), &[]), all);
    }

    #[test]
    fn a_template_does_not_expand_its_values(text in "[@ab]{0,8}") {
        let filled = quote::fill("@a@ @ @b@", &[("a", &text), ("b", "2")]);
        prop_assert_eq!(filled, format!("{text} @ 2"));
    }

    #[test]
    fn any_name_becomes_a_label(text in ".{0,60}") {
        let label = quote::dns_label(&text);
        prop_assert_eq!(quote::dns_label(&label), label);
    }
}
