  @node@:
    <<: *node
    environment: {<<: *environment, LITEFS_NODE: @node@}
    ports: ["@ports@"]
    volumes: [@volume@]
    restart: unless-stopped
