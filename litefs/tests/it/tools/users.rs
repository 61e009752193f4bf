//! Tests that the permissions of the files and of the mount are enforced for other Unix users.

use super::*;

/// User and group of a program that is not the daemon's.
const NOBODY: u32 = 65534;

fn open_to_all(dir: &Path) {
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Runs a script as another user; returns what it prints.
fn as_nobody(dir: &Path, text: &str) -> String {
    use std::os::unix::process::CommandExt;
    let out = Command::new("bash")
        .args(["-c", text, "bash"])
        .current_dir("/")
        .env("LC_ALL", "C")
        .env("DIR", dir)
        .uid(NOBODY)
        .gid(NOBODY)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = [out.stdout, out.stderr].concat();
    String::from_utf8_lossy(&text).replace(&dir.display().to_string(), "DIR")
}

const MODES: &str = r#"
    chmod 755 .
    umask 022; mkdir own sticky group secret setgid; chown 65534:65534 own; chmod 1777 sticky; chown 0:65534 group; chmod 770 group
    chmod 700 secret; echo s >secret/f; chmod 644 secret/f; chown 0:65534 setgid; chmod 2777 setgid
    for m in 600 640 644 666 755; do echo $m >f$m; chmod $m f$m; echo $m >g$m; chmod $m g$m; chown 0:65534 g$m; done
    echo root >sticky/roots; chmod 666 sticky/roots"#;

const TRIES: &str = r#"
    cd "$DIR"; umask 002; id -u; for f in f* g*; do cat $f; (echo more >>$f) && echo wrote $f; test -x $f && echo x $f; done 2>&1
    cat secret/f; ls secret; echo hi >own/new; mkdir own/sub; ln -s x own/link; mkfifo own/p; stat -c '%n %u:%g %a' own own/*
    echo mine >sticky/mine; echo more >>sticky/roots && echo wrote; rm -f sticky/roots; mv sticky/roots sticky/x; rm sticky/mine && echo removed
    echo g >group/g; stat -c '%n %u:%g %a' group/g; echo x >setgid/f; mkdir setgid/d; stat -c '%n %u:%g %a' setgid/f setgid/d
    chmod 777 f644; chown 65534 f644; touch -d 2001-01-01 f644; touch f666 && echo touched; chmod 600 own/new && stat -c %a own/new
    echo no >here; mkdir nodir; rm -f f666; mv f666 f667; ln f666 own/hard; truncate -s 0 f644; : >own/new; ls own"#;

#[test]
#[ignore = "nightly"]
fn file_permissions_apply_to_other_users() {
    litefs_testkit::require_mount!();
    for fuse_keys in [
        ", allow-other: true",
        ", allow-other: true, passthrough: \"off\"",
    ] {
        let dir = tempfile::tempdir().unwrap();
        open_to_all(dir.path());
        let primary = Node::primary(dir.path(), fuse_keys);
        let replica = Node::replica(dir.path(), "replica", &primary, "");
        let plain = dir.path().join("plain");
        fs::create_dir(&plain).unwrap();
        let run = |place: &Path| {
            let mut t = Transcript(String::new());
            script(&mut t, place, "modes", MODES);
            t.0 + &as_nobody(place, TRIES)
        };
        let (want, got) = (run(&plain), run(&primary.path("")));
        assert!(
            want.contains("Permission denied") && want.contains("own/new 65534:65534 664"),
            "{want}"
        );
        for (want, got) in want.lines().zip(got.lines()) {
            assert_eq!(want, got, "{fuse_keys}");
        }
        assert_eq!(want, got);
        if Command::new("sqlite3").arg("-version").output().is_err() {
            litefs_testkit::note_skip("sqlite3 is not here");
            continue;
        }
        let said = as_nobody(
            &primary.path("own"),
            r#"cd "$DIR"; for m in wal delete; do sqlite3 -cmd ".timeout 9000" $m.db "pragma journal_mode=$m" 'create table t(id integer primary key, v)' \
               'insert into t(v) values(1),(2)' 'select count(*) from t'; for i in 1 2 3; do sqlite3 -cmd ".timeout 9000" $m.db 'insert into t(v) select v from t'; done
               stat -c '%n %u:%g %a' $m.db; done; sqlite3 ../roots.db 'insert into t values(2)'"#,
        );
        assert_eq!(
            said,
            "wal\n2\nwal.db 65534:65534 644\ndelete\n2\ndelete.db 65534:65534 644\n\
             Error: unable to open database \"../roots.db\": unable to open database file\n"
        );
        for mode in ["wal", "delete"] {
            assert_same(&primary, &replica, &format!("own/{mode}.db"));
        }
        // What root makes, others read as its mode says, and cannot write.
        let db = primary.open("roots.db");
        db.execute_batch("CREATE TABLE t(x); INSERT INTO t VALUES(1)")
            .unwrap();
        let said = as_nobody(
            &primary.path(""),
            r#"cd "$DIR"; sqlite3 roots.db 'select * from t'; sqlite3 roots.db 'insert into t values(2)'; cat roots.db-pos | wc -c"#,
        );
        assert!(
            said.starts_with("1\n34\n") && said.contains("readonly"),
            "{said}"
        );
        assert_same(&primary, &replica, "roots.db");
    }
}

#[test]
fn without_allow_other_the_mount_is_its_users_alone() {
    let dir = litefs_testkit::fixture!();
    open_to_all(dir.path());
    let node = Node::primary(dir.path(), "");
    fs::write(node.path("f"), "x").unwrap();
    let said = as_nobody(
        &node.path(""),
        r#"ls "$DIR"; cat "$DIR/f"; echo x >"$DIR/g"; test -e "$DIR/f" || echo none"#,
    );
    assert_eq!(said.matches("Permission denied").count(), 3, "{said}");
    assert!(said.starts_with("none\n"), "{said}");
    // The daemon's user asks `access`, runs programs, and is refused to run what is none.
    let text = r#"printf '#!/bin/sh\necho script\n' >s; cp "$(command -v true)" b; echo data >d; chmod 755 s b; chmod 644 d; mkdir dir
        for f in s b d dir none; do for t in e f d r w x s; do test -$t $f && echo "$f -$t"; done; done
        ./s; ./b && echo ran; ./d; echo $?; chmod 444 d; test -w d; echo $?; chmod 000 s; ./s; echo $?; chmod 111 s b; ./b && echo ran; cd dir && pwd | wc -l"#;
    let (mut want, mut got) = (Transcript(String::new()), Transcript(String::new()));
    fs::create_dir(dir.path().join("plain")).unwrap();
    script(&mut want, &dir.path().join("plain"), "access", text);
    script(&mut got, &node.path(""), "access", text);
    assert_eq!(want.0.trim(), got.0.trim());
}
