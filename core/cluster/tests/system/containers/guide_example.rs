use luthier::testing::{ProgramImage, Result, TestCluster};

luthier::testing::enable_containers!(); // once in each test binary

#[tokio::main]
async fn main() -> Result {
    let c = TestCluster::builder().with_containers().start().await?;
    let web = ProgramImage::new("web:1", "busybox").with_file("/index.html", "hello");
    c.load_image(&web.with_args(["httpd", "-f"])).await?;
    c.apply_yaml("
        apiVersion: v1
        kind: Pod
        metadata: { name: web }
        spec: { containers: [{ name: web, image: 'web:1' }] }
    ").await?;
    assert_eq!(c.fetch("http://web/").await?, "hello");
    Ok(())
}
