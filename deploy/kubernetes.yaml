# The OkapiFS driver for Kubernetes. docs/kubernetes.md explains the Secret that it needs, and docs/reference/containers.md its privileges.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: okapifs
provisioner: okapifs
allowVolumeExpansion: true
reclaimPolicy: Delete
---
# This class equals the one above. Existing claims name it, and cannot grow without it.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: okapifs-strict
provisioner: okapifs
parameters:
  single-node: "yes"
allowVolumeExpansion: true
reclaimPolicy: Delete
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: okapifs
spec:
  attachRequired: false
  fsGroupPolicy: File
  # Lets the driver repair a pod's volume after the node's mount had to be replaced.
  requiresRepublish: true
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: okapifs-node
  namespace: kube-system
spec:
  selector:
    matchLabels: {app: okapifs-node}
  template:
    metadata:
      labels: {app: okapifs-node}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      hostNetwork: true
      hostPID: true
      nodeSelector: {kubernetes.io/os: linux}
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      containers:
        - name: okapifs
          image: localhost/okapifs:0.5.0
          # kustomization.yaml replaces --kubelet-dir by position, so add any options at the end.
          command: [okapifs, csi, node, --name=$(NODE_NAME), --ready-port=7079, --kubelet-dir=/var/lib/kubelet]
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          readinessProbe:
            tcpSocket: {host: 127.0.0.1, port: 7079}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
          securityContext:
            privileged: true
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: secret, mountPath: /secret, readOnly: true}
      volumes:
        - name: secret
          secret: {secretName: okapifs}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: okapifs-controller
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: okapifs-controller
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: okapifs-controller
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: okapifs-controller}
subjects:
  - {kind: ServiceAccount, name: okapifs-controller, namespace: kube-system}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: okapifs-controller
  namespace: kube-system
spec:
  # Both replicas are active, so claims do not wait for a failover.
  replicas: 2
  selector:
    matchLabels: {app: okapifs-controller}
  template:
    metadata:
      labels: {app: okapifs-controller}
    spec:
      enableServiceLinks: false
      nodeSelector: {kubernetes.io/os: linux}
      priorityClassName: system-cluster-critical
      serviceAccountName: okapifs-controller
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {app: okapifs-controller}
      containers:
        - name: okapifs
          image: localhost/okapifs:0.5.0
          command: [okapifs, csi, controller]
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
            seccompProfile: {type: RuntimeDefault}
            # With SELinux, an ordinary container may not use the socket of a privileged one.
            seLinuxOptions: {type: spc_t}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: socket, mountPath: /var/lib/okapifs-csi/controller, readOnly: true}
      volumes:
        - name: socket
          hostPath: {path: /var/lib/okapifs-csi/controller, type: DirectoryOrCreate}
