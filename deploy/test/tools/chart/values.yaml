greeting: hello
port: 80
replicas: 1
ingress: true
clusterRole: false
