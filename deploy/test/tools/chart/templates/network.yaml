apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  selector: {app: web}
  ports: [{name: http, port: {{ .Values.port }}, targetPort: http}]
{{- if and .Values.ingress (.Capabilities.APIVersions.Has "networking.k8s.io/v1/Ingress") }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: web
spec:
  defaultBackend:
    service: {name: web, port: {name: http}}
{{- end }}
