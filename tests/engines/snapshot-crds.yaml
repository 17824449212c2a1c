# Minimal definitions of the snapshot API, for the stand-in snapshot-controller.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: volumesnapshotclasses.snapshot.storage.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, only for tests"}
spec:
  group: snapshot.storage.k8s.io
  names: {kind: VolumeSnapshotClass, plural: volumesnapshotclasses}
  scope: Cluster
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          required: [deletionPolicy, driver]
          x-kubernetes-preserve-unknown-fields: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: volumesnapshots.snapshot.storage.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, only for tests"}
spec:
  group: snapshot.storage.k8s.io
  names: {kind: VolumeSnapshot, plural: volumesnapshots}
  scope: Namespaced
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec: {type: object, required: [source], x-kubernetes-preserve-unknown-fields: true}
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: volumesnapshotcontents.snapshot.storage.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, only for tests"}
spec:
  group: snapshot.storage.k8s.io
  names: {kind: VolumeSnapshotContent, plural: volumesnapshotcontents}
  scope: Cluster
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec: {type: object, required: [deletionPolicy, driver, source, volumeSnapshotRef], x-kubernetes-preserve-unknown-fields: true}
            # The driver writes these fields, so a wrong name or type must fail the tests.
            status:
              type: object
              properties:
                snapshotHandle: {type: string}
                readyToUse: {type: boolean}
                creationTime: {type: integer, format: int64}
                restoreSize: {type: integer, format: int64, minimum: 0}
                error:
                  type: object
                  properties:
                    message: {type: string}
                    time: {type: string, format: date-time}
