//! The planted bugs and their sources.
//!
//! Each was fixed in a public operator, and is restated here in our own code. A model chose them
//! before it read the search, knowing only that other writers would be among the disturbances.
//! "Sieve" marks those in the list of bugs of sieve-project/sieve, and "Acto" those in the list of
//! xlab-uiuc/acto. Never replace a bug because the search misses it.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    /// Sieve: rabbitmq/cluster-operator, commit 35d47434.
    ResizesOnlyAfterDeletingSet,
    /// Sieve: rabbitmq/cluster-operator, commit a621a6a4. A stale owner deletes the StatefulSet of
    /// a new owner with the same name.
    DeletesSetByName,
    /// Sieve: pravega/zookeeper-operator, commit c25d1936. The same happens to claims.
    SelectsClaimsByName,
    /// Sieve: percona/percona-server-mongodb-operator, K8SPSMDB-578.
    ChecksOnlyFirstSecret,
    /// Sieve: konpyutaika/nifikop#49.
    RestartsOnlyAfterWritingConfig,
    /// Sieve: instaclustr/cassandra-operator#398.
    DeletesClaimOnlyWhilePodTerminates,
    /// Acto: OT-CONTAINER-KIT/redis-operator, commit 8433cb41.
    PanicsOnIncompleteReference,
    /// Acto: OT-CONTAINER-KIT/redis-operator, commit 24209e6f.
    GoesOnWithoutContainer,
    /// Acto: OT-CONTAINER-KIT/redis-operator, commit 44a4c251.
    IgnoresStorageChange,
    /// statnett/image-scanner-operator#48.
    GeneratesSecondJob,
    /// Azure/orkestra#333.
    TakesAnyFinalizerForItsOwn,
    /// OT-CONTAINER-KIT/redis-operator, commit 0b668156.
    DropsFinalizersOfService,
    /// OT-CONTAINER-KIT/redis-operator, commit d15c80e5.
    GoesOnAfterFinalizing,
    /// rabbitmq/cluster-operator, commit 23a2657d.
    KeepsEditedServiceSpec,
    /// rabbitmq/cluster-operator, commit 0e251d02.
    DoesNotWatchConfigMaps,
    /// pravega/zookeeper-operator, commit 6ba5f630.
    ReconcilesOnOwnStatus,
    /// stackabletech/zookeeper-operator, commit 938d4f52.
    CleanupNeedsReferencedObject,
    /// stackabletech/zookeeper-operator, commit cf67693a.
    KeepsRemovedGroup,
    /// pando85/kaniop, commit 1b632bf.
    OmitsOwnerReference,
    /// pando85/kaniop, commit da117f6.
    FailsIfAlreadyDeleted,
}
