use std::os::unix::process::ExitStatusExt as _;

use super::*;

#[test]
fn the_defect_of_a_script_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("job");
    let defect_of = |content: &[u8]| {
        std::fs::write(&path, content).unwrap();
        defect(&path)
    };
    for (content, cause) in [
        (&b"#!/bin/sh\r\necho\r\n"[..], "CRLF"),
        (b"#!/usr/bin/env sh\r\necho\r\n", "CRLF"),
        (b"\xef\xbb\xbf#!/bin/sh\necho\n", "byte order mark"),
        (b"\xff\xfe#\0!\0/\0", "UTF-16"),
        (b"#! /no/such/shell -e\n", "interpreter /no/such/shell does not exist"),
        (b"#!/usr/bin/env no-such-shell\n", "interpreter no-such-shell is not in PATH"),
    ] {
        let found = defect_of(content);
        assert!(found.as_ref().is_some_and(|found| found.contains(cause)), "{cause}: {found:?}");
    }
    for content in
        [&b"#!/bin/sh\n"[..], b"#!/usr/bin/env sh\n", b"#!/usr/bin/env -S sh -e\n", b"\x7fELF", b""]
    {
        assert_eq!(defect_of(content), None);
    }
}

#[test]
fn failures_that_cannot_be_predicted_are_explained_afterwards() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("job");
    std::fs::write(&path, "#!/bin/sh -e\r\necho\r\n").unwrap();
    let exit = |code: i32| ExitStatus::from_raw(code << 8);
    assert!(failure_note(&path, &[], exit(2)).unwrap().contains("CRLF"));
    assert!(failure_note(Path::new("sh"), &[path.display().to_string()], exit(127)).is_some());
    assert_eq!(failure_note(&path, &[], exit(1)), None);
    assert!(start_failure(&path, &Errno::NOEXEC.into()).contains("#!/bin/sh"));
    assert!(start_failure(&path, &Errno::NOENT.into()).contains("the file exists"));
}
