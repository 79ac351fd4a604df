use super::*;

#[test]
fn urls_are_parsed() {
    for (url, addr, login) in [
        ("http://proxy.example:3128/", "proxy.example:3128", None),
        ("proxy.example", "proxy.example:80", None),
        ("HTTP://[2001:db8::1]:8080", "[2001:db8::1]:8080", None),
        ("http://ada:p%40ss@w/rd@10.0.0.1:8080", "10.0.0.1:8080", Some("ada:p@ss@w/rd")),
        ("token@proxy:1", "proxy:1", Some("token:")),
    ] {
        let proxy = Proxy::parse(url).unwrap();
        assert_eq!(proxy.addr, addr);
        assert_eq!(proxy.credentials, login.map(|login| BASE64.encode(login.as_bytes())));
        assert_eq!(format!("{proxy:?}"), format!("Proxy {{ addr: {addr:?}, .. }}"));
    }
    for url in ["socks5://proxy:1080", "https://proxy", "http://", "http://ada:secret", "http://a b", ":80"] {
        assert!(matches!(Proxy::parse(url), Err(ProxyError::InvalidUrl)), "{url}");
    }
}

#[test]
fn no_proxy_covers_domains_addresses_and_networks() {
    let list = "example.org, .Corp.test,*.lan,192.0.2.7,10.0.0.0/8,[2001:db8::1],";
    for host in
        ["example.org", "a.example.org.", "corp.test", "pi.lan", "192.0.2.7", "10.1.2.3", "2001:db8::1"]
    {
        assert!(is_exempt(host, list), "{host}");
    }
    for host in ["badexample.org", "org", "192.0.2.70", "11.0.0.1", "2001:db8::2"] {
        assert!(!is_exempt(host, list), "{host}");
        assert!(is_exempt(host, "*"), "{host}");
    }
    assert!(["localhost", "127.0.0.1", "::1"].iter().all(|host| is_exempt(host, "")));
}
