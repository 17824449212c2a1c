# Adds VolumeSnapshots to the driver in kubernetes.yaml. The cluster needs Kubernetes' standard snapshot controller and its CRDs.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: okapifs
  annotations:
    # Each driver has its own default class, so this affects only OkapiFS claims.
    snapshot.storage.kubernetes.io/is-default-class: "true"
driver: okapifs
deletionPolicy: Delete
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: okapifs-snapshots
rules:
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: okapifs-snapshots
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: okapifs-snapshots}
subjects:
  - {kind: ServiceAccount, name: okapifs-controller, namespace: kube-system}
