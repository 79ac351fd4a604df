use super::*;
use crate::cli::Cli;

fn tip(line: &str) -> Option<String> {
    let arguments: Vec<_> = ["macula_ctl"].into_iter().chain(line.split(' ')).map(String::from).collect();
    let definition = Cli::definition();
    let mut error = definition.clone().try_get_matches_from(&arguments).unwrap_err();
    add(&mut error, &definition, &arguments).inspect(|tip| assert!(error.to_string().contains(tip)))
}

#[test]
fn guesses_lead_to_commands_that_parse() {
    for (line, meant) in [
        ("devices", "clients"),
        ("--node sites topics", "retained"),
        ("sites add van", "invite"),
        ("sites rm van", "sites retire"),
        ("sites van", "status SITE"),
        ("-o json logs --follow van", "--site van logs"),
        ("log readings --since 1h", "log history"),
        ("members list", "macula_ctl members`"),
        ("history van yesterday", "--since"),
        ("publish -t a -m b", "home/light on"),
    ] {
        let tip = tip(line).expect(line);
        assert!(tip.contains(meant), "{line}: {tip}");
        for command in tip.split('`').skip(1).step_by(2) {
            Cli::definition().try_get_matches_from(command.split(' ')).expect(command);
        }
    }
}

#[test]
fn other_mistakes_get_no_tip() {
    for line in ["user add anna secret", "sites retire a b", "health --lve", "publish t a b", "stauts"] {
        assert_eq!(tip(line), None, "{line}");
    }
}
