//! A supervisor for `Processes::with_supervisor`, where `main` cannot call `run_if_asked`.

fn main() -> std::process::ExitCode {
    luthier_processes::run_if_asked();
    eprintln!("this program is started by a fleet's agent: see Processes::with_supervisor");
    std::process::ExitCode::FAILURE
}
