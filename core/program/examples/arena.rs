//! An orchestrator for game servers, which run as plain processes.
//!
//! Beside the built-in commands and routes, it has the column `MAP`, objects of the kind `leagues`,
//! the command `players` and the route `POST /v1/claim`.
//!
//! ```text
//! cargo run -p luthier-program --example arena -- dev
//! ```

use luthier_orchestrator::fleet::{Client, ErrorKind, Policy, Spec, State};
use luthier_processes::{ProcessConfig, ProcessSpec, Processes};
use luthier_program::{ApiError, Call, CommandError, Program, Table};
use luthier_sched::{PodInfo, Resources};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::process::ExitCode;

/// One game server.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Game {
    /// The program and its arguments. It gets the map as $MAP.
    command: Vec<String>,
    #[serde(default)]
    map: String,
    /// The player who has claimed it.
    #[serde(default)]
    player: Option<String>,
    #[serde(default)]
    priority: i32,
    /// Whether it stays on one agent, and keeps its world in the directory $LUTHIER_PLACE.
    #[serde(default)]
    persistent: bool,
    /// The queue in which it waits, if the servers declare any.
    #[serde(default)]
    queue: Option<String>,
}

/// A group of players.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct League {
    maps: Vec<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Claim {
    player: String,
}

#[derive(Serialize, JsonSchema)]
struct Claimed {
    game: String,
}

impl Spec for Game {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod.with_requests(Resources::new(100, 64 << 20))
            .with_priority(self.priority)
    }

    fn policy(&self) -> Policy {
        let mut policy = Policy::new();
        if self.persistent {
            policy = policy.with_kept_place();
        }
        if let Some(queue) = &self.queue {
            policy = policy.with_queue(queue);
        }
        policy
    }
}

impl ProcessSpec for Game {
    fn process(&self) -> ProcessConfig {
        ProcessConfig::new(&self.command).with_env("MAP", &self.map)
    }
}

fn main() -> ExitCode {
    Program::<Game>::new("arena", async |host| {
        Ok(Processes::new(host.env(), host.directory().join("games"))?.with_exec())
    })
    .with_about("An orchestrator for game servers")
    .with_column("MAP", |game| game.spec.map.clone())
    .with_postgres()
    .with_objects::<League>("leagues")
    .with_command("players", "Lists the players with their games", players)
    .with_route("POST /v1/claim", claim)
    .main()
}

async fn players(client: &Client<Game>, (): ()) -> Result<(), CommandError> {
    let mut table = Table::new(["PLAYER", "GAME"]);
    for game in client.list().await? {
        if let Some(player) = game.spec.player {
            table.push([player, game.name]);
        }
    }
    Ok(table.print()?)
}

/// Gives a running game that is free to a player.
async fn claim(call: Call<Game>, claim: Claim) -> Result<Claimed, ApiError> {
    for game in call.client().list().await? {
        let is_running = matches!(game.state, State::Running(_)) && !game.is_deleting;
        if !is_running || game.spec.player.is_some() {
            continue;
        }
        let mut spec = game.spec.clone();
        spec.player = Some(claim.player.clone());

        // Of all updates from the same revision, only one succeeds.
        match call.client().update(&game, &spec).await {
            Ok(game) => return Ok(Claimed { game: game.name }),
            Err(error) if *error.kind() == ErrorKind::Conflict => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(ApiError::new(409, "no game is free"))
}
