//! The TLS modes of libpq, each compared with psql.

use crate::try_connect;
use luthier_env::{Env, error_chain};
use luthier_lab::postgres::Postgres;
use luthier_pki::{CertificateAuthority, CertificateTemplate};

/// Checks that the store and psql both accept `url`, or both refuse it.
async fn assert_as_psql(server: &Postgres, url: &str, is_accepted: bool) {
    let mut psql = server.command("psql");
    let by_psql = psql.args(["-Xwc", "", url]).env("HOME", server.path(""));
    let by_psql = by_psql.output().unwrap();
    assert_eq!(by_psql.status.success(), is_accepted, "{url}: {by_psql:?}");

    let error = try_connect(url).await.err().map(|e| error_chain(&e));
    assert_eq!(error.is_none(), is_accepted, "{url}: {error:?}");
}

#[tokio::test]
async fn each_mode_accepts_and_refuses_the_servers_that_psql_does() {
    let (env, mut server) = (Env::real(), Postgres::start());
    let plain = server.url();
    for (query, is_accepted) in [
        ("sslmode=prefer", true),
        ("sslmode=require", false),
        ("channel_binding=require", false),
    ] {
        assert_as_psql(&server, &format!("{plain}?{query}"), is_accepted).await;
    }

    let authority = CertificateAuthority::create(&env, "database").unwrap();
    let other = CertificateAuthority::create(&env, "other").unwrap();
    let serving = CertificateTemplate::server("db.example", ["db.example"]);
    let serving = authority.issue(&env, &serving).unwrap();
    let client = authority.issue(&env, &CertificateTemplate::client("app"));
    let client = client.unwrap();
    let [ca, other_ca, certificate, key] = [
        ("ca.pem", authority.certificate_pem()),
        ("other.pem", other.certificate_pem()),
        ("client.pem", &client.chain_pem),
        ("client.key", &client.key_pem),
    ]
    .map(|(name, pem)| server.write(name, pem).display().to_string());
    server.write("data/server.crt", &serving.chain_pem);
    server.write("data/server.key", &serving.key_pem);
    server.sql("CREATE DATABASE by_certificate OWNER app");
    server.write(
        "data/pg_hba.conf",
        "local all all trust
         hostssl by_certificate app 127.0.0.0/8 cert
         hostssl app app 127.0.0.0/8 scram-sha-256\n",
    );
    server.configure("ssl_ca_file", &ca);
    server.configure("ssl", "on");
    server.kill();
    server.resume();

    let named = format!("host=db.example&hostaddr={}", server.address().ip());
    let full = format!("sslmode=verify-full&{named}");
    let identity = format!("sslcert={certificate}&sslkey={key}");
    let socket = server.path("").display().to_string();
    for (query, is_accepted) in [
        ("sslmode=disable".to_owned(), false),
        ("sslmode=allow".to_owned(), true),
        ("sslmode=prefer".to_owned(), true),
        ("sslmode=require&channel_binding=require".to_owned(), true),
        (format!("sslmode=require&sslrootcert={other_ca}"), false),
        (format!("sslmode=verify-ca&sslrootcert={ca}"), true),
        (format!("sslmode=verify-ca&sslrootcert={other_ca}"), false),
        (format!("sslmode=verify-full&sslrootcert={ca}"), false),
        (format!("{full}&sslrootcert={ca}"), true),
        (format!("{full}&sslrootcert={other_ca}"), false),
        (format!("{full}&sslrootcert={ca}.absent"), false),
        (full.clone(), false),
        ("dbname=by_certificate".to_owned(), false),
        (format!("sslmode=require&sslcert={certificate}"), false),
        (format!("dbname=by_certificate&{identity}"), true),
        (format!("sslmode=require&host={socket}"), true),
    ] {
        assert_as_psql(&server, &format!("{plain}?{query}"), is_accepted).await;
    }
}
