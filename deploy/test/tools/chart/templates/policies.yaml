# The kinds that have no effect. Some depend on the values, so that an upgrade changes them while Helm waits.
apiVersion: v1
kind: ServiceAccount
metadata: {name: web}
{{- range $kind := ternary (list "Role" "ClusterRole") (list "Role") .Values.clusterRole }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata: {name: web}
rules:
- {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $.Values.greeting }}], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {name: web}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: web}
subjects:
- {kind: ServiceAccount, name: web, namespace: {{ $.Release.Namespace }}}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec:
  minAvailable: 1
  selector:
    matchLabels: {greeting: {{ .Values.greeting }}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  maxReplicas: {{ .Values.port }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: web}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  # In Kubernetes, this would block the traffic that the scenario expects.
  podSelector: {}
