kind: databases
name: shop
spec:
  port: 5440
  password: change-me
