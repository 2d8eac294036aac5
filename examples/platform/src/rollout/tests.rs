use super::{Health::*, Standing::*, *};
use crate::{app::App, deployment::Deployment};

/// Plans for two wanted replicas. The existing ones are numbered from 1.
#[track_caller]
fn assert_step(existing: &[(Standing, Health)], create: &[usize], delete: &[usize]) {
    let app = App::parse(b"{name: web, replicas: 2, container: {image: web}}").unwrap();
    let name = |number: &usize| format!("web-v1-{number}");
    let replicas = existing
        .iter()
        .zip(1..)
        .map(|(&(standing, health), number)| Observed {
            name: name(&number),
            standing,
            health,
        });

    let step = plan(&Deployment::new(app).current, &Vec::from_iter(replicas));

    assert_eq!(step.create, Vec::from_iter(create.iter().map(name)));
    assert_eq!(step.delete, Vec::from_iter(delete.iter().map(name)));
}

#[test]
fn missing_replicas_start_together_under_free_names() {
    assert_step(&[(Deleted, Unready)], &[2, 3], &[]);
}

#[test]
fn outdated_replica_stays_until_its_replacement_is_healthy() {
    let old = (Outdated, Healthy);
    assert_step(&[old, old], &[3], &[]);
    assert_step(&[old, old, (Current, Ready)], &[], &[]);
    assert_step(&[old, old, (Current, Healthy)], &[4], &[2]);
}

#[test]
fn least_healthy_replica_goes_first() {
    let good = (Current, Healthy);
    assert_step(&[(Current, Unready), good, good], &[], &[1]);
    assert_step(
        &[(Outdated, Unready), (Outdated, Healthy), good],
        &[4],
        &[1],
    );
}
