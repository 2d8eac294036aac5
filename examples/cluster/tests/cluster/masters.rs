//! Several masters: one becomes three, the one that leads the store is killed, and one is removed.

use crate::place::Place;
use luthier_lab::Daemon;

/// A further master, which joins the one at `first` over its API.
fn join(first: &Place, new: &Place, more: &[&str]) -> Daemon {
    let added = first.sh("luthier member add --data-dir data --ttl 10m");
    let token = added.split_whitespace().last().expect("it ends with one");
    let url = format!("https://{}:6443", first.address);
    new.master(&[&["--server", &url, "--token", token], more].concat())
}

#[test]
fn one_master_becomes_three_and_the_loss_of_one_loses_nothing() {
    let places = [Place::new(), Place::new(), Place::new()];
    let [Some(a), Some(b), Some(c)] = places else {
        return;
    };
    // it began alone, as every cluster does
    let mut alone = a.master(&[]);
    a.sh("kubectl create configmap old --from-literal=k=v");
    let told = a.sh("luthier member list 2>&1");
    assert!(told.contains("member add"), "{told}");
    alone.signal("TERM");
    assert!(alone.wait());
    let whole = a.sh("luthier check data");
    assert!(whole.contains("is whole"), "{whole}");
    let plan = a.sh("luthier member recover --dry-run --data-dir data");
    assert!(plan.contains("loses every later revision"), "{plan}");
    assert_eq!(a.sh("luthier check data"), whole);

    // it takes others without a restart
    let first = a.master(&[]);
    let worker = a.sh("luthier token create");
    let wrong = b.fails(&format!(
        "luthier server --bind-address $IP --data-dir wrong --server https://{}:6443 --token {worker}",
        a.address
    ));
    assert!(wrong.contains("member add"), "{wrong}");
    let _second = join(&a, &b, &[]);
    let mut third = join(&b, &c, &[]);
    let voters = "luthier member list --kubeconfig data/kubeconfig | grep -c ' true '";
    c.sh(&format!("until [ $({voters}) = 3 ]; do sleep 0.2; done"));
    c.sh("kubectl get configmap old");

    // the first one leads the store. While it is killed, the others' clients write on
    let write = "
        for i in $(seq 80); do
          kubectl create configmap $WHO-$i --from-literal=i=$i --request-timeout 20s >/dev/null 2>&1 && echo $WHO-$i >> acknowledged
          [ $i != 20 ] || touch begun
        done";
    std::thread::scope(|s| {
        let writes = [(&b, "b"), (&c, "c")].map(|(place, who)| {
            std::thread::Builder::new()
                .spawn_scoped(s, move || place.sh(&format!("WHO={who}{write}")))
                .expect("a thread")
        });
        b.sh("until [ -e begun ]; do sleep 0.05; done");
        drop(first);
        for write in writes {
            write.join().expect("it wrote");
        }
    });
    for (place, other) in [(&b, &c), (&c, &b)] {
        other.file(
            "theirs",
            std::fs::read(place.path().join("acknowledged")).expect("some"),
        );
        other.sh("kubectl get configmaps -o name | sort > there
             sed 's|^|configmap/|' theirs | sort > acknowledged-there
             [ $(wc -l < theirs) -gt 50 ]; test -z \"$(comm -13 there acknowledged-there)\"");
    }

    // it comes back with what it missed, and the third one leaves for good
    let _first = a.master(&[]);
    a.sh("kubectl get configmap b-80 c-80");
    let id = format!(
        "luthier member list --kubeconfig data/kubeconfig | grep {}: | cut -d' ' -f1",
        c.address
    );
    a.sh(&format!(
        "luthier member remove --kubeconfig data/kubeconfig $({id})
         [ $({voters}) = 2 ]; kubectl create configmap two-are-enough"
    ));
    assert!(!third.wait(), "it has no more use");
    assert!(third.log().contains("removed this member"));
}

#[test]
fn a_master_whose_peer_port_is_taken_says_so_and_goes_on_alone() {
    let Some(a) = Place::new() else { return };
    let mut master = a.master(&["--peer-port", "6443"]);
    let refused = a.fails("luthier member add --data-dir data");
    assert!(refused.contains("--peer-port"), "{refused}");
    a.sh("kubectl create configmap still");
    master.signal("TERM");
    assert!(master.wait());
    let _again = a.master(&["--peer-port", "6443"]); // the failure is not remembered
}

#[test]
fn a_learner_serves_the_api_and_votes_only_when_promoted() {
    let (Some(a), Some(b)) = (Place::new(), Place::new()) else {
        return;
    };
    let _first = a.master(&["--cluster-init"]);
    let learner = join(&a, &b, &["--learner"]);
    b.sh("kubectl create configmap through-the-learner");
    drop(learner);
    a.sh("kubectl delete configmap through-the-learner"); // one of two voters could not

    let _learner = b.master(&[]);
    let listed = "until luthier member list | grep $IP:; do sleep 0.2; done";
    let column = |n| b.sh(listed).split_whitespace().nth(n).unwrap().to_owned();
    assert_eq!(column(2), "false");
    b.sh(&format!("luthier member promote {}", column(0)));
    assert_eq!(column(2), "true");
}

#[test]
fn a_master_is_ready_only_with_a_majority_and_can_remove_itself() {
    let (Some(a), Some(b)) = (Place::new(), Place::new()) else {
        return;
    };
    let mut first = a.master(&["--cluster-init"]);
    let second = join(&a, &b, &[]);
    b.sh("until luthier member list | grep \"$IP:.* true \"; do sleep 0.2; done");
    second.signal("STOP");
    let said = a.fails("kubectl get --raw /readyz");
    assert!(said.contains("etcd failed"), "{said}");
    a.sh("kubectl get --raw /livez");
    second.signal("CONT");
    a.sh("until kubectl get --raw /readyz; do sleep 0.2; done; luthier member remove 1");
    assert!(!first.wait(), "it has no more use");
    b.sh("kubectl create configmap alone");
}
