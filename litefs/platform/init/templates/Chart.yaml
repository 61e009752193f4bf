apiVersion: v2
name: "@name@"
description: "@name@ with litefs. Install it once in a namespace."
version: 0.1.0
