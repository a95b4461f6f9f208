# A web server and its database, in a project of their own. Only the web server reaches the database.
#
#   blixard provider install
#   tofu init
#   tofu apply

terraform {
  required_providers {
    blixard = { source = "localhost/blixard/blixard" }
  }
}

provider "blixard" {
  project = "shop"
}

variable "debian" {
  description = "Debian's cloud image: a name that `blixard image search` lists, a URL or a path"
  default     = "debian"
}

variable "db_password" {
  description = "Password of the database user `shop`, of letters and digits"
  type        = string
  sensitive   = true
}

resource "blixard_project" "shop" {
  name   = "shop"
  vms    = 4
  memory = "8G"
  disk   = "100G"
  ports  = ["8080"]
}

resource "blixard_image" "debian" {
  name    = "shop-debian"
  from    = var.debian
  project = blixard_project.shop.name
}

# The data outlives the VM, also when `-replace` creates that again.
resource "blixard_volume" "data" {
  name       = "data"
  size       = "10G"
  depends_on = [blixard_project.shop]
}

resource "blixard_vm" "db" {
  name          = "db"
  image         = blixard_image.debian.name
  memory        = "1G"
  disks         = [{ size = "8G" }]
  volumes       = [blixard_volume.data.name]
  network_cards = [{ isolate = true, allow = ["web:5432"] }]

  first_boot = {
    user_data = <<-END
      #cloud-config
      bootcmd:
        - disk=$(ls /dev/disk/by-id/*_${blixard_volume.data.serial}) && (blkid $disk || mkfs.ext4 -L data $disk)
      mounts:
        - [LABEL=data, /var/lib/postgresql]
      packages: [postgresql]
      runcmd:
        - pg_conftool set listen_addresses '*'
        - echo 'host shop shop all scram-sha-256' | tee -a /etc/postgresql/*/main/pg_hba.conf
        - systemctl restart postgresql
        - runuser -u postgres -- psql -c "create user shop password '${var.db_password}'" -c 'create database shop owner shop'
    END
  }
}

resource "blixard_vm" "web" {
  name          = "web"
  image         = blixard_image.debian.name
  disks         = [{ size = "8G" }]
  network_cards = [{ publish = ["8080:80"] }]

  first_boot = {
    user_data = <<-END
      #cloud-config
      packages: [apache2, libapache2-mod-php, php-pgsql]
      write_files:
        - path: /var/www/html/index.php
          content: |
            <?php
            $db = pg_connect('host=${blixard_vm.db.full_name}.internal dbname=shop user=shop password=${var.db_password}');
            echo 'The database says: ', pg_fetch_result(pg_query($db, 'select now()'), 0, 0);
      runcmd:
        - rm -f /var/www/html/index.html
    END
  }
}

output "web_node" {
  description = "Number of the node whose host serves the site at port 8080"
  value       = blixard_vm.web.node
}
