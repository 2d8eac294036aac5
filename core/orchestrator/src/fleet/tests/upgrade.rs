//! The folders, agents and procedures of the release that had neither backups nor renewal.

use super::{site::*, *};
use crate::fleet::{
    connection::parse_token,
    protocol::{Process, Request},
};
use ErrorKind::{Denied, Failed, Invalid, NotFound, Revoked, Unavailable};
use futures::StreamExt;
use luthier_membership::{Admission, AgentId};
use luthier_pki::{CertificateAuthority, Credentials, ServerIdentity, SigningRequest};
use luthier_store::{Store, StoreExt};
use luthier_store_raft::{Options, RaftStore};
use serde_json::json;

#[test]
fn earlier_folder_starts_with_its_store_and_gets_a_harmless_remedy_without() {
    on_site(async |site| {
        site.found().await.stop().await;
        let earlier = json!({"secrets": site.stored("s1/server")["secrets"], "seeds": []});
        site.remove("s1/server");
        let names = site.machine("s1").disk("store").unwrap().list().unwrap();
        let mark = names.iter().find(|one| one.starts_with("luthier-cluster-"));
        site.remove(&format!("s1/store/{}", mark.unwrap()));
        for name in ["s1", "s2"] {
            site.machine(name)
                .folder("server")
                .unwrap()
                .save(&earlier)
                .await
                .unwrap();
        }

        let _server = site.server(1).start().await.unwrap();
        site.client().list().await.unwrap();
        assert_fails(
            site.server(2).start().await,
            Failed,
            "never completed a start",
        );
        site.remove("s2/server");
        site.server(2).start().await.unwrap();
    });
}

#[test]
fn store_that_was_restored_by_hand_is_served_with_its_keys_or_with_new_ones() {
    on_site(async |site| {
        let server = site.found().await;
        let host = Host::new(&site.sim.env);
        site.agent("a", &host).detach();
        site.run("db", "a").await;
        let before = runs(&host).await;
        let chunks = server.store().backup().unwrap().save().await.unwrap();
        let state = luthier_store::State::load(chunks.collect::<Vec<_>>().await).unwrap();
        site.run("late", "a").await;
        server.stop().await;

        site.remove("s1/store");
        for folder in ["s1/store", "s2/store"] {
            RaftStore::restore(
                &site.sim.env,
                site.path(folder),
                Options::default(),
                state.clone(),
            )
            .await
            .unwrap();
        }
        let _first = site.server(1).start().await.unwrap();
        site.sleep(MINUTE).await;
        assert_eq!(runs(&host).await, before);

        site.server(2).start().await.unwrap().stop().await;
        let second = site.server(2).start().await.unwrap();
        let client = Client::<Job>::new(
            &site.machine("laptop"),
            "10.0.0.2:7000",
            &second.token(Role::Client),
        );
        assert_eq!(client.unwrap().list().await.unwrap().len(), 1);
    });
}

#[test]
fn lasting_certificate_works_for_decades_and_a_lost_record_is_no_removal() {
    on_site(async |site| {
        let env = &site.sim.env;
        site.found().await.stop().await;
        site.copy("s1", "older");
        let server = site.server(1).start().await.unwrap();
        let token = server.token(Role::Agent);
        let (request, key) = AgentId::new(env, "a").request().unwrap();
        let join: Request =
            serde_json::from_value(json!({"JoinAgent": {"request": request}})).unwrap();
        let lasting = site
            .connection(&token)
            .call::<Admission>(&join)
            .await
            .unwrap()
            .certificate;

        // An earlier server would have signed this one.
        let keys = site.stored("s1/server")["secrets"].take();
        let [certificate, ca_key] = ["certificate", "key"].map(|name| keys[name].as_str().unwrap());
        let ca = CertificateAuthority::from_pem(certificate, ca_key).unwrap();
        let request = SigningRequest::parse(&request).unwrap();
        let century = Duration::from_secs(100 * 365 * 86_400);
        let earlier = ca
            .sign(
                env,
                &request,
                &["client auth", "digital signature"],
                century,
            )
            .unwrap();

        // Each connection starts without a position, and an earlier agent never has one.
        let connect = |certificate: &String| {
            let shown = ServerIdentity::new(&Credentials::new(certificate, &key).unwrap()).unwrap();
            site.connection(&token)
                .certified(&parse_token(&token).unwrap(), &shown)
                .unwrap()
        };
        let process = Process::default().next(env);
        site.clock.jump(50 * 365 * DAY_NANOS);
        heartbeat(&connect(&lasting), process).await.unwrap();
        let upgraded = connect(&earlier);
        heartbeat(&upgraded, process).await.unwrap();

        // An earlier server leaves no record of a removal.
        server.store().delete("fleet/agents/a").await.unwrap();
        assert_fails(
            heartbeat(&connect(&earlier), process).await,
            Revoked,
            "removed",
        );
        server.stop().await;

        site.copy("older", "s1");
        let server = site.server(1).start().await.unwrap();
        assert_fails(
            heartbeat(&connect(&lasting), process).await,
            Unavailable,
            "no record",
        );
        server.stop().await;

        let _server = site
            .server(1)
            .with_accepted_loss(Loss::History)
            .start()
            .await
            .unwrap();
        assert_fails(
            heartbeat(&connect(&lasting), process).await,
            Revoked,
            "removed",
        );
        assert_fails(
            heartbeat(&upgraded.sibling(), process).await,
            NotFound,
            "join again",
        );
    });
}

#[test]
fn server_without_a_quorum_denies_wrong_tokens_and_names_its_peers() {
    on_site(async |site| {
        let first = site.found().await;
        site.joining(2, 1).start().await.unwrap().stop().await;
        site.sleep(10 * SECOND).await;

        let token = first.token(Role::Agent);
        let caller = site.connection(&token);
        assert_fails(
            caller.call::<()>(&Request::Agents).await,
            Denied,
            "role Agent",
        );
        assert_eq!(caller.servers().len(), 2);
        let mistyped = site.connection(&format!("{}0", &token[..token.len() - 1]));
        assert_fails(
            mistyped.call::<()>(&Request::Agents).await,
            Denied,
            "secret is wrong",
        );
    });
}

#[test]
fn server_without_a_quorum_gives_each_refusal_that_is_certain() {
    on_site(async |site| {
        let first = site.found().await;
        let expired = first.issue_token(Role::Client, SECOND).await.unwrap();
        let valid = first
            .issue_token(Role::Client, Duration::MAX)
            .await
            .unwrap();
        first.revoke_token("agents").await.unwrap();
        site.joining(2, 1).start().await.unwrap().stop().await;
        site.sleep(10 * SECOND).await;

        let create = Request::Create {
            name: "web".to_owned(),
            spec: serde_json::value::to_raw_value(&7).unwrap(),
        };
        let unknown = first.token(Role::Client).replace(".client.", ".abcdef.");
        for (token, kind, text) in [
            (unknown, Denied, "secret is wrong"),
            (expired, Denied, "has expired"),
            (first.token(Role::Agent), Denied, "revoked"),
            (first.token(Role::Client), Invalid, "expected struct Job"),
            (valid.clone(), Invalid, "expected struct Job"),
        ] {
            assert_fails(
                site.connection(&token).call::<()>(&create).await,
                kind,
                text,
            );
        }
        let listed = site.connection(&valid).call::<()>(&Request::Agents).await;
        assert_fails(listed, Unavailable, FIRST);
    });
}

#[test]
fn earlier_folder_without_a_store_joins_its_seeds_or_keeps_its_keys_on_request() {
    on_site(async |site| {
        let first = site.found().await;
        let secrets = site.stored("s1/server")["secrets"].take();
        for (name, seeds) in [("s2", vec![FIRST]), ("s3", vec![])] {
            let folder = site.machine(name).folder("server").unwrap();
            folder
                .save(&json!({"secrets": secrets, "seeds": seeds}))
                .await
                .unwrap();
        }

        let joined = site.server(2).start().await.unwrap();
        assert_eq!(joined.store().cluster(), first.store().cluster());

        // A founder that had served and then lost its store would have left the same file.
        let refusal = site.server(3).start().await.unwrap_err();
        assert_eq!(refusal.loss(), Some(Loss::Store));
        let accept = crate::fleet::terms::ACCEPT_LOSS.with("Store");
        assert_eq!(refusal.remedies().last(), Some(&accept));
        let accepting = site.server(3).with_accepted_loss(Loss::Store);
        let founder = accepting.start().await.unwrap();
        assert_eq!(founder.token(Role::Agent), first.token(Role::Agent));
    });
}
