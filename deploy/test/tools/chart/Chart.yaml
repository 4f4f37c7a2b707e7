apiVersion: v2
name: web
description: One object of each kind that charts commonly contain
version: 1.0.0
