//! `cargo xtask bench wireguard`: the part of `bench net` about the mesh, which builds in a
//! fraction of the time.

use luthier_bench_wireguard::{MIN_RATIO, measure};

fn main() -> luthier_lab::Outcome {
    let rates = measure()?;
    println!("one TCP stream, in Gbit/s");
    println!("  mesh in userspace  {:.2}", rates.direct);
    println!("  through a relay    {:.2}", rates.relayed);
    println!("  wireguard-go       {:.2}", rates.wireguard_go);
    println!("mesh to wireguard-go: {:.2}", rates.ratio());
    if rates.ratio() < MIN_RATIO {
        return Err(format!("the ratio must be at least {MIN_RATIO}").into());
    }
    Ok(())
}
