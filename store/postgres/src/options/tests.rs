use super::*;
use luthier_env::error_chain;

fn target(url: &str) -> Target {
    PostgresOptions::from_url(url).unwrap().target().unwrap()
}

#[test]
fn hosts_and_ports_are_paired_as_by_libpq() {
    for (url, expected) in [
        ("postgresql://", "localhost:5432"),
        ("postgres://a:1,b,[::1]:3/db", "a:1 b:5432 ::1:3"),
        ("postgres://[2001:db8::1]/db", "2001:db8::1:5432"),
        ("postgres://a/db?port=7", "a:7"),
        ("postgres://a:1/db?host=b,c", "b:1 c:1"),
        ("postgres:///db?host=/run/pg&port=7", "/run/pg:7"),
        ("postgres://%2Frun%2Fpg/db", "/run/pg:5432"),
        ("postgres:///db?hostaddr=10.0.0.1", "10.0.0.1:5432"),
        (" postgres://a/db\r\n", "a:5432"),
    ] {
        let hosts = target(url).hosts;
        let found = Vec::from_iter(hosts.iter().map(|it| format!("{}:{}", it.name, it.port)));
        assert_eq!(found.join(" "), expected, "{url}");
    }
}

#[test]
fn password_is_decoded_and_never_printed() {
    for (url, password) in [
        ("postgres://u:hunter2@h/d", "hunter2"),
        ("postgres://u:hunter2%2F%3F%25@h/d", "hunter2/?%"),
        ("postgres://u:a@hunter2:b,c@h/d", "a@hunter2:b,c"),
        ("postgres://u@h/d?pass%77ord=hunter2'%5C+x", "hunter2'\\+x"),
    ] {
        let options = PostgresOptions::from_url(url).unwrap();
        let target = options.target().unwrap();

        assert_eq!(target.config.get_password(), Some(password.as_bytes()));
        assert_eq!(options.to_string(), "postgres://u@h/d");
        assert!(!format!("{options:?} {target:?}").contains("hunter2"));
    }
}

#[test]
fn printed_url_names_the_same_store() {
    let url = "postgres://u%40x:p@h:1/d%20b?schema=s&options=-c%20a%3Db&ssl=true";
    let options = PostgresOptions::from_url(url).unwrap();
    let options = options.with_parameter("sslrootcert", "/a b/c@d&e").unwrap();

    let again = PostgresOptions::from_url(&options.to_string()).unwrap();

    assert_eq!(again.with_parameter("password", "p").unwrap(), options);
}

#[test]
fn bad_url_is_rejected_with_its_fault_and_without_the_password() {
    for (url, fault) in [
        ("mysql://u:hunter2@h/d", "must start with"),
        ("host=h password=hunter2", "must start with"),
        ("postgres://u:hunter2/x@h/d", "%2F"),
        ("postgres://u:1?hunter2=x@h/d", "%3F"),
        ("postgres://u:hunter2%@h/d", "%25"),
        ("postgres://u:hunter2/d", "port"),
        ("postgres://u:hunter2@[::1/d", "IPv6"),
        ("postgres://h/d?password=a&hunter2=b", "%26"),
        ("postgres://h/d?hunter2", "name=value"),
        ("postgres://h/d?sslpassword=hunter2", "sslpassword"),
        ("postgres://h/d?sslcrl=revoked.pem", "sslcrl"),
        ("postgres://h/d?sslmode=hunter2", "verify-full"),
        ("postgres://h/d?sslmode=verify-ca", "sslrootcert"),
        ("postgres://h/d?sslmode=require&sslrootcert=system", "full"),
        ("postgres://h/d?sslnegotiation=direct", "sslmode=require"),
        ("postgres://h/d?gssencmode=require", "gssencmode"),
        ("postgres://h/d?target_session_attrs=standby", "primary"),
        ("postgres://h/d?schema=a%22b", "schema"),
        ("postgres://h/d?a%3Db%20user=c", "malformed name"),
        ("postgres://a,b/d?port=1,2,3", "lengths"),
    ] {
        let error = PostgresOptions::from_url(url).unwrap_err();
        let text = format!("{} {error:?}", error_chain(&error));

        assert_eq!(*error.kind(), ErrorKind::Invalid);
        assert!(text.contains(fault) && !text.contains("hunter2"), "{text}");
    }
}
