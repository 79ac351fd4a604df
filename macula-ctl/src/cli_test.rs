use super::*;

#[test]
fn the_definition_is_consistent() {
    Cli::definition().debug_assert();
}

#[test]
fn negative_number_is_parsed_as_a_message() {
    for line in ["publish t -3.5 --ack", "publish t --ack -3.5", "publish --ack t -3.5 -o json"] {
        let words = ["macula_ctl"].into_iter().chain(line.split(' ')).map(Into::into);
        let cli = Cli::try_parse_from(values::escape_dashes(words)).unwrap();
        assert!(
            matches!(cli.command, Command::Publish(Publish { message, ack: true, .. }) if message == "-3.5")
        );
    }
    assert!(Cli::try_parse_from(["macula_ctl", "publish", "t", "--akc"]).is_err(), "a mistyped option");
}

#[test]
fn a_message_may_be_retained_for_months() {
    let words = ["macula_ctl", "publish", "t", "1", "--retain", "--for", "90d"];
    let Command::Publish(Publish { lifetime, .. }) = Cli::try_parse_from(words).unwrap().command else {
        panic!("expected the publish command");
    };
    assert_eq!(lifetime, Some(Duration::from_secs(90 * 86_400)));
}
