# All three select the same pod. Helm has a separate readiness check for each kind.
{{- range $kind := list "Deployment" "StatefulSet" "DaemonSet" }}
---
apiVersion: apps/v1
kind: {{ $kind }}
metadata:
  name: web
spec:
  {{- if eq $kind "Deployment" }}
  replicas: {{ $.Values.replicas }}
  {{- else if eq $kind "StatefulSet" }}
  serviceName: web
  {{- end }}
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      containers:
        - name: web
          image: web:1
          env: [{name: GREETING, value: {{ $.Values.greeting | quote }}}]
{{- end }}
