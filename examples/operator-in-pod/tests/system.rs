//! Runs the operator and nginx in real pods, without root, a daemon or a Dockerfile.

use luthier::{
    operator::testing::{Result, TestCluster},
    testing::ProgramImage,
};

luthier::testing::enable_containers!();

#[tokio::test]
async fn operator_in_a_pod_serves_a_site_despite_a_failed_write() -> Result {
    // With access to a registry, leave this image out: the node pulls `nginx:1`.
    let nginx = luthier_lab::require::program("nginx");
    let nginx = ProgramImage::new("nginx:1", nginx)
        .with_copy("tests/nginx.conf", "/etc/nginx/nginx.conf")
        .with_directory("/var/lib/nginx");
    let operator = ProgramImage::new("site-operator:1", env!("CARGO_BIN_EXE_site-operator"));

    let c = TestCluster::builder().with_containers().start().await?;
    c.load_image(&nginx).await?;
    c.load_image(&operator).await?;
    let writes = c.faults().on("patch", "deployments");
    writes.by("default/site-operator").fail(500).times(1);

    c.apply("operator.yaml").await?;
    c.apply("site.yaml").await?;
    assert_eq!(c.fetch("http://shop/").await?, "open");
    Ok(())
}
