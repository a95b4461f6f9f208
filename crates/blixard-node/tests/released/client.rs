//! Client of the control API.

use std::fmt::Debug;
use std::io;
use std::time::Duration;

use blixard_core::{
    ClusterId, DocumentKey, DocumentName, EndpointId, ImageName, NodeId, Settings, TokenId,
};
use blixard_node::api::bootstrap::Bootstrap;
use blixard_node::api::{
    AddImage, AuditView, BlobView, CatalogView, Client, ClientError, ClientView, ClusterView,
    CollectedView, ComparedView, Console, CreateDocumentShare, CreateShare, CreateToken, CreateVm,
    CreatedDocumentShare, CreatedShare, CreatedToken, DocumentShareView, DocumentView, EntryView,
    EventFilter, EventView, ExplainView, GrantClient, ImageView, LimitsView, LogStart,
    NodeCacheView, NodeSharesView, NodeTransfersView, PathsView, PeerView, PingView, Proxy,
    PublishImage, PullImage, PullView, RecoveryView, RelayedView, Rule, SetLimits, StopVm, Target,
    TokenView, TransferOrder, VerificationView, VmLog, VmView, bootstrap, openapi, rules,
};
use blixard_node::doctor::Checkup;
use blixard_node::transport::{AccessList, PeerAddress};
use blixard_node::user::UserState;
use bytes::Bytes;
use futures::Stream;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

implements! {
    AsyncRead + AsyncWrite: Console;
    Clone + Debug + Send + Sync: Client Proxy;
}

const _: fn(&mut Client) = Client::turn_away;
const _: fn(&Console) -> &Client = Console::client;
const _: fn(Client, Option<String>) -> Proxy = Proxy::new;
const _: fn() -> serde_json::Value = openapi;
const _: fn() -> Vec<Rule> = rules;

/// Accepts a stream of `T` that does not borrow from the client.
fn stream_of<T>(_: impl Stream<Item = T> + 'static) {}

async fn connect(user: &UserState, address: &str, stream: TcpStream) -> anyhow::Result<()> {
    let _: Bootstrap = bootstrap::fetch(address).await?;
    let target: Target = address.parse()?;
    let (peers, _): (Vec<PeerAddress>, Option<ClusterId>) =
        target.resolve(&user.known_peers()).await?;
    let client: Client = Client::open(user.client_key()?, peers).await?;
    Proxy::new(client.clone(), None).serve(stream).await;
    client.close().await;
    Ok(())
}

async fn cluster(client: &Client, node: NodeId, access: &AccessList) -> Result<(), ClientError> {
    let _: Client = client.with_members().await?;
    let _: ClusterView = client.cluster(false).await?;
    let _: ClusterView = client
        .change_settings(&Settings {
            voters: 3,
            copies: 2,
        })
        .await?;
    let _: NodeId = client.transfer_leader(Some(node)).await?;
    let _: NodeId = client.leave(false).await?;
    client.remove_node(node, false).await?;
    let _: RecoveryView = client.recovery(Some(&[node])).await?;
    let _: RecoveryView = client.recover(&[node]).await?;
    let _: Vec<PeerView> = client.peers(Some(node)).await?;
    let _: PingView = client.ping(node, None).await?;
    let _: PathsView = client.paths(node, None).await?;
    let _: Checkup = client.check_net(Some(node)).await?;
    let _: Checkup = client.doctor(Some(node)).await?;
    let _: RelayedView = client.relayed().await?;
    let _: ClientError = client
        .clone()
        .follow_relayed(access, "https://relay.example".to_owned())
        .await;
    Ok(())
}

async fn access(
    client: &Client,
    token: TokenId,
    key: EndpointId,
    grant: &GrantClient,
) -> Result<(), ClientError> {
    let _: CreatedToken = client.create_token(&CreateToken::default()).await?;
    let _: Vec<TokenView> = client.tokens().await?;
    client.revoke_token(token).await?;
    let _: Vec<ClientView> = client.clients().await?;
    let _: ClientView = client.grant_client(key, grant).await?;
    client.revoke_client(key).await?;
    let _: Vec<AuditView> = client.audit(10).await?;
    stream_of::<anyhow::Result<AuditView>>(client.watch_audit(10).await?);
    Ok(())
}

async fn images(
    client: &Client,
    request: &AddImage,
    node: Option<NodeId>,
) -> Result<(), ClientError> {
    let name = &request.name;
    let _: BlobView = client
        .upload(futures::stream::empty::<io::Result<Bytes>>())
        .await?;
    let _: ImageView = client.add_image(request).await?;
    let _: Vec<ImageView> = client.images().await?;
    let _: ImageView = client.image(name).await?;
    let _: ComparedView = client.compare_images(name, Some(name)).await?;
    stream_of::<io::Result<Bytes>>(client.export_image(name, "disk").await?);
    client.delete_image(name).await?;
    let _: Vec<NodeCacheView> = client.caches().await?;
    let _: CollectedView = client.collect(node).await?;
    let _: NodeId = client.pin(name, node, true).await?;
    let _: VerificationView = client.verify(name, node).await?;
    let _: VerificationView = client.verification(name, node).await?;
    Ok(())
}

async fn transfers(
    client: &Client,
    image: &ImageName,
    node: Option<NodeId>,
) -> Result<(), ClientError> {
    let _: Vec<NodeTransfersView> = client.transfers().await?;
    let _: NodeId = client
        .fetch_image(image, node, Some(Duration::from_secs(60)))
        .await?;
    let _: NodeId = client
        .order_transfer(image, node, TransferOrder::Pause)
        .await?;
    let _: LimitsView = client.limits(node).await?;
    let _: LimitsView = client.set_limits(node, &SetLimits::default()).await?;
    Ok(())
}

async fn catalogs(
    client: &Client,
    catalog: &DocumentName,
    image: &ImageName,
) -> Result<(), ClientError> {
    let _: Vec<CatalogView> = client.catalogs().await?;
    client
        .publish_image(image, &PublishImage { note: None })
        .await?;
    client.withdraw_image(image).await?;
    let _: PullView = client
        .pull_image(
            catalog,
            image,
            &PullImage {
                name: None,
                again: false,
            },
        )
        .await?;
    Ok(())
}

async fn vms(client: &Client, request: &CreateVm) -> anyhow::Result<()> {
    let name = &request.name;
    let _: VmView = client.create_vm(request).await?;
    let _: Vec<VmView> = client.vms(false).await?;
    let _: VmView = client.vm(name).await?;
    let _: VmView = client.start_vm(name).await?;
    let _: VmView = client.stop_vm(name, &StopVm::default()).await?;
    let _: VmView = client.restart_vm(name, &StopVm::default()).await?;
    client.delete_vm(name).await?;
    let _: ExplainView = client.explain_vm(name).await?;
    stream_of::<anyhow::Result<VmView>>(client.watch_vm(name).await?);
    let _: VmLog = client.vm_logs(name, true, LogStart::Last(4096)).await?;
    let mut console: Console = client.vm_console(name).await?;
    console.write_all(b"poweroff\n").await?;
    let _: Vec<EventView> = client.events(&EventFilter::default(), 10).await?;
    stream_of::<anyhow::Result<EventView>>(client.watch_events(&EventFilter::default(), 0).await?);
    Ok(())
}

async fn documents(
    client: &Client,
    document: &DocumentName,
    key: &DocumentKey,
) -> Result<(), ClientError> {
    let _: Vec<DocumentView> = client.documents().await?;
    client.create_document(document).await?;
    client.join_document(document, "ticket").await?;
    client.leave_document(document).await?;
    let _: Vec<EntryView> = client.entries(document, "web/", false).await?;
    let _: Bytes = client.value(document, key).await?;
    let _: EntryView = client.set_value(document, key, Bytes::new()).await?;
    let _: EntryView = client.delete_value(document, key).await?;
    stream_of::<anyhow::Result<EntryView>>(client.watch_document(document, "web/").await?);
    let request = CreateDocumentShare {
        write: false,
        ttl_ms: None,
    };
    let created: CreatedDocumentShare = client.share_document(document, request).await?;
    let _: Vec<DocumentShareView> = client.document_shares(document).await?;
    client.stop_document_share(document, created.share.id).await
}

async fn shares(client: &Client, request: &CreateShare) -> Result<NodeId, ClientError> {
    let created: CreatedShare = client.create_share(request).await?;
    let _: Vec<NodeSharesView> = client.shares().await?;
    client.stop_share(created.share.id, None).await
}
