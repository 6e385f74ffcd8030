import json,numpy as np
R=json.load(open('runs.json'))
def sel(p,a): return sorted([r for r in R if int(r['plan'])==p and r['arm']==a],key=lambda r:r['seed'])
def c(r,m='test_accuracy'): return np.array(r['curves'][m]['x']),np.array(r['curves'][m]['y'])
def on(r,m='test_accuracy',t=.5):
    x,y=c(r,m); return int(x[y>=t][0]) if (y>=t).any() else None
def wd(a): return float(a.replace('wd','').replace('long',''))
A=sorted({(int(r['plan']),r['arm']) for r in R},key=lambda k:(wd(k[1]),k))
o={}
for p,a in A:
    if p<3: continue
    rs=sel(p,a);k=a.replace('-','m');t=[on(r) for r in rs];m=[on(r,'train_accuracy',1) for r in rs]
    if all(m): o['mem_'+k]=max(m)
    o['peak_'+k]=float(np.mean([c(r)[1].max() for r in rs]))
    if all(t):
        o['on_'+k]=float(np.mean(t));o['onmin_'+k]=min(t);o['onmax_'+k]=max(t)
a=['wd1e-7','wd1e-5','wd1e-4','wd1e-3']
o['slope']=round(-float(np.polyfit([np.log10(wd(k)) for k in a for r in sel(3,k)],[on(r) for k in a for r in sel(3,k)],1)[0]),3)
o['maxtrain_high']=max(float(c(r,'train_accuracy')[1].max()) for k in ['wd1e-2','wd3e-2'] for r in sel(3,k))
print(json.dumps(o))