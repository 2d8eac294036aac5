//! The creation of many works in one call.

use super::*;

#[test]
fn batch_creates_all_work_and_refuses_each_mistake_by_itself() {
    simulate(async |world| {
        world.client.create("taken", &job("other")).await.unwrap();
        let mut works = Vec::from_iter((0..300).map(|it| (format!("w{it}"), job("web"))));
        works[3].0 = "Upper".to_owned();
        works[200].0 = "taken".to_owned();
        for large in &mut works[10..15] {
            large.1 = job(&"x".repeat(60 << 10));
        }

        for _repeated in 0..2 {
            let results = world
                .client
                .create_all(&works)
                .await
                .into_iter()
                .enumerate();
            let failures = results.filter_map(|(at, it)| Some((at, *it.err()?.kind())));
            let expected = [(3, ErrorKind::Invalid), (200, ErrorKind::Exists)];
            assert_eq!(Vec::from_iter(failures), expected);
        }

        assert_eq!(world.client.list().await.unwrap().len(), 299);
        assert_eq!(world.get("w14").await.spec.image.len(), 60 << 10);
    });
}

#[test]
fn batch_without_a_server_fails_whole_after_one_timeout() {
    simulate(async |world| {
        world.server.stop().await;
        let works = Vec::from_iter((0..300).map(|it| (format!("w{it}"), job("web"))));
        let start = world.sim.env.now();

        let results = world.client.create_all(&works).await;

        assert!(world.sim.env.now() - start < MINUTE);
        let kinds = results.iter().map(|it| *it.as_ref().unwrap_err().kind());
        assert_eq!(Vec::from_iter(kinds), [ErrorKind::Unavailable; 300]);
    });
}
