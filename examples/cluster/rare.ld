/*
 * Gathers the functions that an ordinary node seldom runs, by parts of their symbols.
 *
 * The kernel maps 64 KiB or more around each function that runs. Among the others, these would be
 * resident on a node that never calls them. A pattern affects only the place of the code.
 */
SECTIONS {
  .text.rare : {
    /* Other runtimes and stores, and their gRPC. */
    *(.text.*bollard*)
    *(.text.*luthier_runtime_docker*)
    *(.text.*luthier_runtime_cri*)
    *(.text.*luthier_store_etcd*)
    *(.text.*tonic*)
    *(.text.*prost*)

    /* Features that a cluster turns on. */
    *(.text.*luthier_net_wireguard*)
    *(.text.*boringtun*)
    *(.text.*luthier_rootless*)
    *(.text.*luthier_csi*)
    *(.text.*luthier_devices*)
    *(.text.*luthier_console5pages*)
    *(.text.*luthier_cel*)
    *(.text.*luthier_apiserver6custom*)
    *(.text.*schemars*)
    *(.text.*jsonpath_rust*)

    /* Other processes and commands of the same binary. */
    *(.text.*libcontainer*)
    *(.text.*libcgroups*)
    *(.text.*oci_spec*)
    *(.text.*luthier_testing*)
    *(.text.*clap_complete*)

    /* Messages of errors, and the sorting of long slices, which has a copy for each type. */
    *(.text.*annotate_snippets*)
    *(.text.*fmt..Debug*)
    *(.text.*sort6stable*)
    *(.text.*sort8unstable*)
  }
} INSERT AFTER .text;
