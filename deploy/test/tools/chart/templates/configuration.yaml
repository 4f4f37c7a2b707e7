apiVersion: v1
kind: ConfigMap
metadata:
  name: web
data:
  # The key changes, so that an upgrade must also remove one.
  {{ .Values.greeting }}: "true"
---
apiVersion: v1
kind: Secret
metadata:
  name: web
stringData:
  key: {{ .Values.greeting | quote }}
