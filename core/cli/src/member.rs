//! `luthier member`, which manages a cluster's servers, and `luthier check`, which verifies a
//! store.

use crate::{
    Outcome,
    args::{Kubeconfig, Member, Update},
    output::{outln, remark},
    servers::Servers,
};
use luthier_assembly::admin::{self, Invitation, MemberId, Members, Removal};
use luthier_env::Env;
use std::{net::SocketAddr, path::Path};

pub(crate) async fn run(command: Member) -> Outcome {
    let env = Env::real();
    let members = |api: &Kubeconfig| api.client(&env).map(|c| Members::new(env.clone(), c));
    match command {
        Member::Add { data, ttl } => {
            let ttl = Some(ttl).filter(|ttl| !ttl.is_zero());
            let Invitation { server, token, .. } =
                admin::invite_server(&env, data.data_dir, ttl).await?;
            let place = if is_on_loopback(&server) {
                "This server is on loopback, which no other machine can reach. Connect this \
                 machine to a network, or restart the server with an address of one in --node-ip, \
                 and run this command again.\nFor another server on this machine"
            } else {
                "On the new machine"
            };
            outln!("{place}:\n\n  luthier server --server {server} --token {token}\n")?;
        }
        Member::List { api } => list(Servers::read(&env, &api.client(&env)?).await?)?,
        Member::Remove { api, id } => match members(&api)?.remove(parse(&id)?).await? {
            Removal::Completed => {
                outln!("{id} removed: the server stops, and its store cannot be reused")?;
            }
            Removal::Unconfirmed => outln!(
                "{id} is being removed. The API server stopped responding, which is expected if it \
                 is the removed one: run `luthier member list` against another server"
            )?,
        },
        Member::Promote { api, id } => {
            members(&api)?.promote(parse(&id)?).await?;
            outln!("{id} is now a voting member")?;
        }
        Member::Update(Update { api, id, address }) => {
            members(&api)?.update(parse(&id)?, address).await?;
            outln!("the other servers now reach {id} at {address}")?;
        }
        Member::Recover { data, dry_run } => {
            check(&data.data_dir).await?;
            outln!(
                "Recovery keeps this state, removes the other servers, and loses every later \
                 revision that they have."
            )?;
            if !dry_run {
                let recovered = admin::recover(&env, &data.data_dir).await?;
                outln!(
                    "{} is now the only member.\nThe next revision is {}, so clients will relist. \
                     Start the server, then add others with `luthier member add`.",
                    data.data_dir.display(),
                    recovered.state.status().revision.next()
                )?;
            }
        }
    }
    Ok(())
}

fn list(servers: Servers) -> Outcome {
    let row = |[id, store, votes, leads, lag, name]: [&str; 6]| {
        outln!("{id:18} {store:24} {votes:8} {leads:8} {lag:12} {name}")
    };
    row(["ID", "STORE", "VOTES", "LEADS", "LAG", "NAME"])?;

    match servers {
        Servers::Members(all) => {
            for member in all {
                let lag = match (member.is_active, member.lag) {
                    (Some(false), _) => "unreachable".to_owned(),
                    (_, Some(lag)) => lag.to_string(),
                    (_, None) => "-".to_owned(),
                };
                let id = member.id.to_string();
                let [votes, leads] = [member.votes, member.leads].map(|is| is.to_string());
                row([&id, &member.address, &votes, &leads, &lag, &member.name])?;
            }
        }
        Servers::Single(name) => {
            row(["-", "local", "true", "true", "0", &name])?;
            remark(
                "A single server has no member list, and so no ID, until `luthier member add` \
                 invites a second.",
            );
        }
        Servers::WithoutRaft(names) => {
            for name in names {
                row(["-", "-", "-", "-", "-", &name])?;
            }
            remark(
                "These servers have no member list, because they do not use the built-in Raft \
                 store. `etcdctl member list` shows the members of an external etcd.",
            );
        }
    }
    Ok(())
}

fn is_on_loopback(url: &str) -> bool {
    let address = url.trim_start_matches("https://").parse::<SocketAddr>();
    address.is_ok_and(|address| address.ip().is_loopback())
}

fn parse(id: &str) -> Result<MemberId, String> {
    let not_found = |_| format!("server {id} not found: see the IDs in `luthier member list`");
    id.parse().map_err(not_found)
}

/// Verifies a stopped server's store and prints a summary.
pub(crate) async fn check(dir: &Path) -> Outcome {
    let found = admin::check(&Env::real(), dir).await?;
    outln!("{} is intact", dir.display())?;
    if let Some((file, at)) = &found.torn {
        outln!(
            "  except for a torn last WAL record in {file} at byte {at}, which is normal after a \
             crash and is dropped at the next start"
        )?;
    }
    let (member, status, (term, index)) = (found.member, found.state.status(), found.last);
    outln!(
        "  member {member:x}, revision {}, {} keys\n  last log entry: index {index}, term {term} \
         (the server with the highest term, then index, is the most up to date)",
        status.revision,
        status.keys
    )?;
    if let count @ 1.. = found.uncertain {
        outln!("  the last {count} entries may not have been acknowledged")?;
    }
    for other in found.members.iter().filter(|other| other.id != member) {
        outln!("  other member {:x} at {}", other.id, other.address)?;
    }
    Ok(())
}
