//! The rules of the Dockerfile reference, on small files.

use super::*;

fn read_with(text: &str, target: Option<&str>, args: &[(&str, &str)]) -> anyhow::Result<Image> {
    let args = args.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    read(text, &BuildOptions { context: Path::new("/nowhere"), target, args })
}

fn variables(image: &Image) -> String {
    let pair =
        |(name, value): (&String, &Option<String>)| format!("{name}={}", value.as_deref().unwrap_or("?"));
    image.env.iter().map(pair).collect::<Vec<_>>().join("|")
}

fn exec(words: &[&str]) -> Option<Form> {
    Some(Form::Exec(words.iter().map(|word| (*word).to_owned()).collect()))
}

#[test]
fn env_has_quotes_escapes_and_variables() {
    for (instructions, expected) in [
        ("ENV A=\"John Doe\" B=Rex\\ The\\ Dog \\\n  # a comment\n  C='$x'", "A=John Doe|B=Rex The Dog|C=$x"),
        ("env A two  words=here", "A=two  words=here"),
        ("ENV A=1\nENV A=2 B=$A\nENV C=${A}x D=\\$A", "A=2|B=1|C=2x|D=$A"),
        ("ENV E=\nENV A=${E:-d} B=${E-d} C=${N-d} D=${E+s}${E:+t}${N+u}", "A=d|B=|C=d|D=s|E="),
        (r#"ENV A="a\"b\n" B=5$ C="it's""#, r#"A=a"b\n|B=5$|C=it's"#),
        ("ARG V=1.2\nENV A=${V%.*} C=$V\nENV B=x$A", "A=?|B=?|C=1.2"),
        ("RUN <<EOF\nENV A=in-a-script\nEOF\nENV B=1", "B=1"),
    ] {
        for line_end in ["\n", "\r\n"] {
            let text = format!("FROM a\n{instructions}\n").replace('\n', line_end);
            assert_eq!(variables(&read_with(&text, None, &[]).unwrap()), expected, "{text}");
        }
    }
    let windows = read_with("# escape=`\nFROM a\nENV A=c:\\x `\n B=1\n", None, &[]).unwrap();
    assert_eq!(variables(&windows), "A=c:\\x|B=1");
}

#[test]
fn stage_inherits_only_from_the_stage_that_it_starts_from() {
    let text = "ARG MODE=test\nARG BASE=Base\nFROM a AS base\nARG MODE\nENV A=$MODE B=$BASE\nWORKDIR /app\nCMD [\"x\"]\n\
                ONBUILD ENV T=1\nFROM a AS tools\nENV C=1\nFROM $BASE\nWORKDIR web/../api\nENV D=$MODE\n";
    let last = read_with(text, None, &[("MODE", "production"), ("UNDECLARED", "1")]).unwrap();
    assert_eq!(variables(&last), "A=production|B=|D=production|T=1");
    assert_eq!((last.workdir.to_str(), last.cmd), (Some("/app/api"), exec(&["x"])));
    assert_eq!(variables(&read_with(text, Some("BASE"), &[]).unwrap()), "A=test|B=");
    let tools = read_with(text, Some("tools"), &[]).unwrap();
    assert_eq!((variables(&tools).as_str(), tools.workdir.to_str(), tools.cmd), ("C=1", Some("/"), None));
    assert!(read_with(text, Some("web"), &[]).unwrap_err().to_string().contains("no stage web"));
}

#[test]
fn entrypoint_removes_an_inherited_cmd() {
    let cmd = |text| read_with(text, None, &[]).unwrap().cmd;
    assert_eq!(cmd("FROM a AS b\nCMD [\"x\"]\nFROM b\nENTRYPOINT [\"e\"]"), None);
    assert_eq!(cmd("FROM a\nCMD [\"x\"]\nENTRYPOINT [\"e\"]"), exec(&["x"]));
    assert_eq!(cmd("FROM a\nCMD [\"x\"]\nCMD []"), None);
    let line = "a $B".to_owned();
    let shell = vec!["bash".to_owned(), "-c".to_owned()];
    assert_eq!(cmd("FROM a\nSHELL [\"bash\", \"-c\"]\nCMD a \\\n# c\n$B"), Some(Form::Shell { shell, line }));
}

#[test]
fn file_that_docker_refuses_or_that_has_no_end_is_an_error() {
    let doubling = format!("ENV A=x\n{}", "ENV A=$A$A\n".repeat(64));
    let nested = format!("ENV A={}", "${A:-".repeat(100_000));
    for (instructions, expected) in [
        ("ENV A=\"x", "does not end"),
        ("ENV A", "A has no value"),
        ("ENV A=1 B", "B has no value"),
        ("ENV A=${B:?}", "[build.args]"),
        ("ENVIRONMENT A=1", "line 2"),
        (&doubling, "more than 1048576 bytes"),
        (&nested, "nested"),
        (&"FROM a\n".repeat(MAX_STAGES), "stages"),
    ] {
        let error = format!("{:#}", read_with(&format!("FROM a\n{instructions}\n"), None, &[]).unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
}
